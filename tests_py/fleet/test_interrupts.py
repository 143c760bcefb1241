"""What takes long on servers hears Ctrl-C."""

import signal
import time
from collections.abc import Callable

import pytest

import outside
import servers
from distributed_consistent_cache import Cache

pytestmark = [outside.needs("server"), pytest.mark.timing]


class PressedError(Exception):
    """Ctrl-C, or a time limit."""


@pytest.mark.parametrize(
    "call", [Cache.sync, len, list, lambda cache: cache.clear(1)], ids=["sync", "len", "list", "clear"]
)
def test_a_long_call_is_ended(call: Callable[[Cache], object], alarm: Callable[[BaseException], None]) -> None:
    with Cache.connect([server.url for server in servers.three()], prefix="long:", timeout=20) as cache:
        cache.put_many({f"key {number}": number for number in range(50_000)}, 1)
        alarm(PressedError())
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        began = time.monotonic()
        with pytest.raises(PressedError):
            call(cache)
        # 0.2 seconds after it was pressed, and some for other tests that run.
        assert time.monotonic() - began < 0.1 + 0.2 + 0.3
        # It goes on as before.
        assert cache.get("key 49999") in {(49_999, 1), (None, -1)}


def test_a_rest_is_ended(alarm: Callable[[BaseException], None]) -> None:
    started = servers.Server(), servers.Server()
    with Cache.connect(started[0].url) as cache:
        cache.add_server(started[1].url)
        alarm(PressedError())
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        began = time.monotonic()
        # It waits three seconds until every client knows of the change.
        with pytest.raises(PressedError):
            cache.sync()
        assert time.monotonic() - began < 0.6
    for server in started:
        server.kill()


def test_connecting_is_ended(alarm: Callable[[BaseException], None]) -> None:
    alarm(PressedError())
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    began = time.monotonic()
    with pytest.raises(PressedError):
        Cache.connect("unix:///nowhere", connect_timeout=20)
    assert time.monotonic() - began < 0.6
