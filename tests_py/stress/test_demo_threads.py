"""The threads of the demo: its claims hold in any schedule, and are false for a cache that breaks them."""

import ctypes
import re
import sys
import sysconfig
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import demo_threads

SKIPPED = "  Skipped: this machine refuses to start threads.\n"


class Claims(dict[str, bool]):
    """Records whether each claim holds."""

    def __call__(self, holds: bool, text: str) -> None:
        self[text] = holds


@pytest.fixture
def claims() -> Iterator[Claims]:
    """Also checks that the demo ends its threads and restores the interpreter's settings."""
    threads = set(threading.enumerate())
    settings = (threading.stack_size(), pytest.approx(sys.getswitchinterval(), abs=1e-5))
    yield Claims()
    assert set(threading.enumerate()) <= threads
    assert (threading.stack_size(), sys.getswitchinterval()) == settings


def limit_threads(monkeypatch: pytest.MonkeyPatch, count_max: int) -> None:
    """Refuse a new thread while this many of the test's are alive."""
    real_start = threading.Thread.start
    started: list[threading.Thread] = []

    def start(thread: threading.Thread) -> None:
        if sum(other.is_alive() for other in started) >= count_max:
            raise RuntimeError("can't start new thread")
        real_start(thread)
        started.append(thread)

    monkeypatch.setattr(threading.Thread, "start", start)


def test_a_thousand_threads_lose_no_write_while_nodes_fail(claims: Claims) -> None:
    demo_threads.show_failures(claims)

    assert claims == {
        "all 1,000 threads read their own writes, also after each failure": True,
        "the nodes have converged": True,
        "all 3 replicas have the last write of every thread": True,
        "of 3,000 writes to one key, the highest timestamp won": True,
        "30,000 increments of one counter add up exactly": True,
    }


def test_fewer_threads_run_on_a_machine_that_refuses_more(
    claims: Claims, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    limit_threads(monkeypatch, 20)

    demo_threads.show_failures(claims)

    assert "refuses to start so many threads, so 10 run" in capsys.readouterr().out
    assert list(claims.values()) == [True] * 5


def test_nothing_is_claimed_on_a_machine_without_threads(
    claims: Claims, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    limit_threads(monkeypatch, 0)

    demo_threads.show_failures(claims)
    demo_threads.show_long_call(claims)

    assert capsys.readouterr().out == SKIPPED * 2
    assert claims == {}


def test_nothing_is_claimed_without_memory(
    claims: Claims, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class OutOfMemory(Cache[Any]):
        def put(self, *_: object) -> bool:
            raise MemoryError

    monkeypatch.setattr(demo_threads, "THREADS", 10)
    monkeypatch.setattr(demo_threads, "Cache", OutOfMemory)

    demo_threads.show_failures(claims)
    demo_threads.show_long_call(claims)

    assert capsys.readouterr().out == "  Skipped: this process may not use enough memory.\n" * 2
    assert claims == {}


def test_lost_writes_make_the_claims_false(claims: Claims, monkeypatch: pytest.MonkeyPatch) -> None:
    class Lossy(Cache[Any]):
        def put(self, key: str, value: str, timestamp: int) -> bool:
            return value.endswith("thread 9") or super().put(key, value, timestamp)

        def incr(self, key: str) -> int:
            return super().incr(key, 2)

    monkeypatch.setattr(demo_threads, "THREADS", 10)
    monkeypatch.setattr(demo_threads, "Cache", Lossy)

    demo_threads.show_failures(claims)

    assert [text for text, holds in claims.items() if holds] == ["the nodes have converged"]


def test_the_error_of_a_thread_reaches_the_caller(claims: Claims, monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(Cache[Any]):
        def get(self, key: str) -> None:
            raise OSError(key)

    monkeypatch.setattr(demo_threads, "THREADS", 10)
    monkeypatch.setattr(demo_threads, "Cache", Broken)

    with pytest.raises(OSError, match="thread:"):
        demo_threads.show_failures(claims)


def test_another_thread_runs_during_the_long_call(claims: Claims, capsys: pytest.CaptureFixture[str]) -> None:
    demo_threads.show_long_call(claims)

    assert re.search(r"thread could use [\d.]+ ?% of that time", capsys.readouterr().out)
    assert claims == {"other threads run during a long call": True}


@pytest.mark.skipif(bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="this Python has no GIL")
@pytest.mark.skipif(sys.platform == "win32", reason="there is no usleep here")
def test_the_ticker_stands_still_during_a_call_that_holds_the_gil() -> None:
    sleep_holding_gil = ctypes.PyDLL(None).usleep
    ticker = demo_threads.Ticker()

    with ticker.running() as is_running:
        assert is_running
        assert ticker.ticks_during(lambda: sleep_holding_gil(50_000)) == 0
