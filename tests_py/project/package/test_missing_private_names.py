"""If a library drops a private name, the package warns once or does without it. Each test has its own interpreter."""

import pytest

from support import outside

LOG = """
    import logging, sys
    logging.basicConfig(stream=sys.stdout)
"""


@pytest.mark.parametrize(
    ("library", "name"),
    [
        pytest.param("gevent", "gevent._hub_local.get_hub_if_exists", marks=outside.needs("gevent")),
        pytest.param("eventlet.hubs", "eventlet.hubs._threadlocal", marks=outside.needs("eventlet")),
    ],
)
def test_hub_that_cannot_be_found_is_logged_once(run_program, library, name):
    output = run_program(f"""{LOG}
    import warnings
    warnings.simplefilter("ignore")
    import {library}
    from distributed_consistent_cache._runtime.green import current_driver

    assert current_driver() is None
    print("before")
    del {name}
    assert current_driver() is current_driver() is None
    """)

    assert output.startswith("before")
    assert output.count(f"has no {name}, so each call to a server blocks") == 1


def test_missing_exit_hook_of_threading_is_logged(run_program):
    output = run_program(f"""{LOG}
    import concurrent.futures.thread, threading
    del threading._register_atexit
    import distributed_consistent_cache._runtime.exit
    """)

    assert output.count("has no threading._register_atexit") == 1


def test_attrs_may_rename_its_cached_hash_and_its_frozen_setattr(run_program):
    run_program("""
    import attr, attrs
    attr._make._HASH_CACHE_FIELD = "_renamed"
    attr._make._frozen_setattrs.__name__ = "renamed"
    from distributed_consistent_cache._keys.libraries import has_fixed_key
    from distributed_consistent_cache._keys.values import text_of

    point = attrs.make_class("Point", ["x"], frozen=True, cache_hash=True)(1)
    hash(point)
    assert "_renamed" in vars(point)
    assert text_of(point).endswith("Point({'x': 1})")
    assert has_fixed_key(type(point))
    """)
