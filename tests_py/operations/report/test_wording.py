"""Messages name servers, states and keys as the user knows them, while the released fields keep their values."""

import pytest

from distributed_consistent_cache import Cache, CacheError
from support.helpers import wait_until
from support.servers import free_port


@pytest.mark.parametrize("scheme", ["redis", "rediss", "valkey", "redis+sentinel"])
def test_connection_errors_use_the_scheme_of_the_url(scheme, connect):
    address = f"127.0.0.1:{free_port()}"
    path = "/service" if "sentinel" in scheme else ""

    with pytest.raises(CacheError) as raised:
        connect(f"{scheme}://:secret@{address}{path}", connect_timeout=0.05)

    assert f"{scheme.removesuffix('+sentinel')}://{address}" in str(raised.value)
    assert "secret" not in str(raised.value)


def test_dead_server_is_named_once_with_the_scheme_of_the_url(start_server, connect, dccache, report):
    ports = sorted([free_port(), free_port()])
    started = [start_server("--port", str(port)) for port in ports]
    dead, live = urls = [f"redis://127.0.0.1:{port}" for port in ports]
    status = connect(urls).servers()[0]
    assert (status.url, status.address) == (dead, f"valkey://127.0.0.1:{ports[0]}")

    started[0].kill()

    findings = {finding["kind"]: finding["text"] for finding in report(live, "--prefix", "shop:")["findings"]}
    assert findings["server_down"] == f"Server {dead} is down: connection refused, nothing listens there."
    assert "valkey://" not in dccache("report", "--server", live, "--prefix", "shop:")
    assert f"server 0: {dead}" in dccache("fleet", "status", "--server", live, "--prefix", "shop:", code=3)


def test_keys_of_frameworks_are_grouped_by_their_purpose(server, connect, report):
    token = "8kq0x3n5v7b2m9c4z1l6j8h3g5f7d2s0"
    groups = {
        f":1:django.contrib.sessions.cache{token}": ":*:django.contrib.sessions.cache*",
        f"site:1:django.contrib.sessions.cached_db{token}": "site:*:django.contrib.sessions.cached_db*",
        f":1:views.decorators.cache.cache_page..GET.{token}.en-us": ":*:views.decorators.cache.cache_page.*",
        f"celery-task-meta-{token}": "celery-task-meta-*",
        ":1:homepage": "other Django keys",
    }

    cache = connect(server.url)
    for key in groups:
        cache.get(key)
    wait_until(lambda: report(server.url)["calls"] == len(groups))

    assert {group["name"] for group in report(server.url)["key_groups"]} == set(groups.values())


def test_printed_tables_use_standard_terms_and_fields_keep_their_names():
    with Cache(3, 3) as cache:
        cache.get("key")
        cache.fail_node(0, lose_memory=False)
        explained = cache.explain("key")

        assert "cut off" in [owner.state for owner in explained.owners]
        assert "unreachable" in str(explained)
        assert cache.stats().misses_by_reason["never_seen"] == 1
        assert "not found" in str(cache.stats())


def test_range_error_of_soft_timeout_includes_zero():
    with Cache() as cache, pytest.raises(ValueError, match="soft_timeout is -1, but must be from 0 seconds"):
        cache.get_or_compute("key", int, ttl=1, stale=1, soft_timeout=-1)


def test_query_options_of_a_server_url_take_any_letter_case(server, connect):
    assert connect(f"{server.url}?DB=2").servers()[0].url == f"{server.url}?db=2"
