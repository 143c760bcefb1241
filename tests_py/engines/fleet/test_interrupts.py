"""Ctrl-C interrupts long calls on servers."""

import signal
import threading
import time
from collections.abc import Callable

import pytest

from distributed_consistent_cache import Cache
from support import servers
from support.connecting import open_cache

pytestmark = [pytest.mark.timing(alone=True), pytest.mark.own_process]


class PressedError(Exception):
    """Ctrl-C, or a time limit."""


@pytest.fixture
def interrupt(alarm):
    """Presses Ctrl-C during a call on the shared servers. Returns the error, and the seconds until it came.

    The servers are paused until then, so the call cannot end first, however fast the machine is.
    """
    pressed = []

    def press():
        pressed.append(time.monotonic())
        signal.raise_signal(signal.SIGALRM)
        for server in servers.three():
            server.resume()

    def run(call):
        alarm(PressedError())
        for server in servers.three():
            server.stop()
        timer = threading.Timer(0.3, press)
        timer.start()
        try:
            with pytest.raises(PressedError) as raised:
                call()
            return raised.value, time.monotonic() - pressed[-1]
        finally:
            timer.join()

    return run


def connect(prefix):
    return open_cache([server.url for server in servers.three()], prefix=prefix)


@pytest.mark.parametrize(
    "call", [Cache.sync, len, list, lambda cache: cache.clear(1)], ids=["sync", "len", "list", "clear"]
)
def test_interrupt_stops_a_long_call(call, interrupt):
    with connect("long:") as cache:
        cache.put_many({f"key {number}": number for number in range(50_000)}, 1)
        _, seconds = interrupt(lambda: call(cache))
        # The limit is 0.2 seconds. The rest is for a busy machine.
        assert seconds < 0.2 + 0.3
        assert cache.get("key 49999") in {(49_999, 1), (None, -1)}


def test_interrupt_stops_a_save_and_a_restore(interrupt, tmp_path):
    with connect("saved:") as cache, connect("restored:") as other:
        cache.put_many({f"key {number}": number for number in range(60_000)}, 1)
        interrupt(lambda: cache.save(tmp_path / "snapshot"))
        assert list(tmp_path.iterdir()) == []
        cache.save(tmp_path / "snapshot")
        error, _ = interrupt(lambda: other.restore(tmp_path / "snapshot"))
        assert "restored" in error.__notes__[0]


def test_interrupt_stops_the_wait_for_a_membership_change(alarm: Callable[[BaseException], None]) -> None:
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


def test_interrupt_stops_connecting(alarm: Callable[[BaseException], None]) -> None:
    alarm(PressedError())
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    began = time.monotonic()
    with pytest.raises(PressedError):
        Cache.connect("unix:///nowhere", connect_timeout=20)
    assert time.monotonic() - began < 0.6
