"""Event callbacks run on a thread of their own, without any lock."""

import gc
import logging
import random
import threading
import time
import weakref
from typing import Any

import pytest

from distributed_consistent_cache import Cache, ClosedError, Event, ValueTooLargeError
from support.helpers import wait_until
from support.programs import RunProgram


def test_node_events_arrive_in_order() -> None:
    received: list[Event] = []
    with Cache(3, 2, gossip_interval=None) as cache:
        cache.put("key", 1)
        assert cache.on_event(received.append) is not None
        began = time.time()
        cache.fail_node(1)
        cache.recover_node(1)
        cache.fail_node(2, lose_memory=False)
        cache.recover_node(2)
        assert cache.add_node() == 3
        cache.remove_node(0)
        assert cache.sync().converged
        kinds = [
            "node_failed",
            "node_recovered",
            "node_failed",
            "node_recovered",
            "node_joined",
            "node_left",
            "sync_finished",
        ]
        wait_until(lambda: len(received) == len(kinds))
        assert [event.kind for event in received] == kinds
        assert [event.node for event in received] == [1, 1, 2, 2, 3, 0, None]
        assert [event.details["memory_lost"] for event in received if event.kind == "node_failed"] == [True, False]
        assert set(received[1].details) == set(received[4].details) == {"items"}
        assert (received[5].details, received[6].details["converged"]) == ({}, True)
        assert all(began - 1 < event.time < time.time() + 1 for event in received)
        assert all(event.dropped == 0 for event in received)
        assert repr(received[0]) == "Event(kind='node_failed', node=1, details={'memory_lost': True}, dropped=0)"


def test_evictions_are_reported_in_batches() -> None:
    received: list[Event] = []
    with Cache(2, 1, "64KiB", gossip_interval=None) as cache:
        cache.on_event(received.append)
        for number in range(5000):
            cache.put(f"key {number}", b"x" * 100)
        wait_until(lambda: sum(event.details["entries"] for event in received) == cache.stats().evictions)
        assert {event.kind for event in received} == {"evicted"}
        assert {event.node for event in received} == {0, 1}
        assert sum(event.details["bytes"] for event in received) == cache.stats().evicted_bytes
        assert len(received) < 100


def test_a_value_that_is_too_large_is_reported() -> None:
    received: list[Event] = []
    with Cache(1, node_capacity="64KiB", gossip_interval=None) as cache:
        cache.on_event(received.append)
        with pytest.raises(ValueTooLargeError):
            cache.put("big", random.randbytes(100_000))
        wait_until(lambda: len(received) == 1)
        assert (received[0].kind, received[0].details["key"]) == ("value_too_large", "big")
        assert received[0].details["bytes"] > received[0].details["bytes_max"] > 0


def test_a_callback_may_call_the_cache_and_close_it() -> None:
    done = threading.Event()
    cache = Cache(3, 2, gossip_interval=None)

    def callback(event: Event) -> None:
        assert threading.current_thread() is not threading.main_thread()
        cache.put("received", event.kind)
        cache.on_event(print)
        assert cache.off_event(print)
        cache.stats()
        cache.close()
        done.set()

    cache.on_event(callback)
    cache.fail_node(1)
    assert done.wait(20)
    assert cache.closed


def test_callback_exception_is_logged_and_has_no_other_effect(caplog: pytest.LogCaptureFixture) -> None:
    received: list[Event] = []

    def bad(_: Event) -> None:
        raise ValueError("of the callback")

    with Cache(3, gossip_interval=None) as cache:
        cache.on_event(bad)
        cache.on_event(received.append)
        cache.fail_node(0)
        cache.fail_node(1)
        wait_until(lambda: len(received) == 2)
    records = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(records) == 2
    assert records[0].exc_info is not None
    assert str(records[0].exc_info[1]) == "of the callback"


def test_callback_exception_is_escaped_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    def bad(_: Event) -> None:
        raise ValueError("\x1b[31m\r\u202e")

    with Cache(2, gossip_interval=None) as cache:
        cache.on_event(bad)
        cache.fail_node(0)
        wait_until(lambda: r"\x1b[31m\r\u202e" in caplog.text)
    assert [char for char in caplog.text if char != "\n" and not char.isprintable()] == []


@pytest.mark.fault
def test_a_slow_callback_loses_events_and_gets_their_count() -> None:
    received: list[Event] = []
    gate = threading.Event()
    is_blocked = threading.Event()

    def slow(event: Event) -> None:
        is_blocked.set()
        gate.wait(20)
        received.append(event)

    with Cache(1, node_capacity="16KiB", gossip_interval=None) as cache:
        cache.on_event(slow)

        def refuse(count: int) -> None:
            for _ in range(count):
                with pytest.raises(ValueTooLargeError):
                    cache.put("big", random.randbytes(100_000))

        refuse(1)
        assert is_blocked.wait(60)
        refuse(1500)
        gate.set()
        wait_until(lambda: len(received) >= 1024)
        refuse(1)
        wait_until(lambda: received[-1].dropped > 0)
        assert len(received) + received[-1].dropped == 1502


def test_removed_callback_is_not_called() -> None:
    received: list[Event] = []
    with Cache(3, gossip_interval=None) as cache:
        cache.on_event(received.append)
        # Another method object of the same list.
        assert cache.off_event(received.append)
        assert not cache.off_event(received.append)

        # Callbacks run in the order of their registration, so the removed one would have been called first.
        control: list[Event] = []
        cache.on_event(control.append)
        cache.fail_node(0)
        wait_until(lambda: bool(control))
    assert received == []


@pytest.mark.parametrize("wrong", [None, 7, "text"])
def test_non_callable_callback_is_rejected(wrong: Any) -> None:
    with Cache(gossip_interval=None) as cache, pytest.raises(TypeError, match="callback must be a callable"):
        cache.on_event(wrong)


def test_a_closed_cache_takes_no_callbacks() -> None:
    cache = Cache()
    cache.close()
    with pytest.raises(ClosedError):
        cache.on_event(print)


def test_callback_that_references_the_cache_does_not_keep_it_alive() -> None:
    class Owner:
        def __init__(self) -> None:
            self.cache = Cache(3, gossip_interval=0.01)
            self.cache.on_event(self.hear)

        def hear(self, event: Event) -> None:
            pass

    before = threading.active_count()
    owner = weakref.ref(Owner())
    gc.collect()
    assert owner() is None
    wait_until(lambda: threading.active_count() <= before)


def test_the_process_ends_while_callbacks_run(run_program: RunProgram) -> None:
    program = """
        import threading, time
        from distributed_consistent_cache import Cache

        cache = Cache(3)
        is_running = threading.Event()
        cache.on_event(lambda event: (is_running.set(), time.sleep(0.01)))
        for _ in range(50):
            cache.fail_node(0)
            cache.recover_node(0)
        is_running.wait()
        print("over")
    """
    assert run_program(program) == "over\n"
