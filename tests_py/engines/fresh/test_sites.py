"""Requests are fresh by default in each framework, and in greenlets and forked workers."""

import pytest


@pytest.mark.parametrize("is_fresh", [True, False], ids=["default", "turned off"])
@pytest.mark.parametrize("site", ["django_site", "flask_site", "asgi_site"])
def test_page_is_old_only_if_fresh_requests_are_turned_off(single, options, run_program, site, is_fresh):
    run_program(f"from engines.fresh import sites; sites.{site}({single.url!r}, {options}, is_fresh={is_fresh})")


def test_session_is_read_freshly_outside_the_handler_of_django(single, options, run_program):
    run_program(f"from engines.fresh import sites; sites.sessions_outside_a_request({single.url!r}, {options})")


def test_each_greenlet_has_its_own_request(single, options, run_program):
    pytest.importorskip("gevent")
    run_program(f"""
    from gevent import monkey
    monkey.patch_all()
    from engines.fresh import sites
    sites.greenlets({single.url!r}, {options})
    """)


def test_forked_worker_has_fresh_requests_from_its_first_call(single, options, run_program):
    run_program(f"from engines.fresh import sites; sites.forked_worker({single.url!r}, {options})")
