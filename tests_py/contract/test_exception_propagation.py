"""An unrelated exception during pickling propagates unchanged: a time limit, Ctrl-C or `MemoryError`.

What says something about the value is a SerializationError: see test_serialization_errors.
"""

import json
import pickle
import signal
import sys
import threading
import time
import types
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SerializationError
from support.fixture_types import MakeCache
from support.samples.interruptions import KINDS, SlowToRead, SlowToWrite, TimeLimit, spin

if not hasattr(signal, "setitimer"):
    pytest.skip("an alarm is what raises here", allow_module_level=True)


class Slow:
    """A serializer that is slow in both ways."""

    @staticmethod
    def dumps(value: Any) -> str:
        return json.dumps(value if value != "slow" else spin())

    @staticmethod
    def loads(text: str) -> Any:
        return spin() if text == '"slow to read"' else json.loads(text)


CALLS: dict[str, Callable[[Cache], Any]] = {
    "put": lambda cache: cache.put("key", SlowToWrite(), 9),
    "put within others": lambda cache: cache.put("key", [1, {"deep": (SlowToWrite(),)}], 9),
    "put_many": lambda cache: cache.put_many({"key": SlowToWrite()}, 9),
    "get": lambda cache: cache.get("slow"),
    "get, another quorum": lambda cache: cache.get("slow", read_quorum="all"),
    "get_many": lambda cache: cache.get_many(["other", "slow"]),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("call", CALLS)
def test_signal_handler_exception_propagates_unchanged(call: str, kind: Any, alarm: Any, cache: Cache) -> None:
    cache.put_many({"key": "old", "other": 1, "slow": SlowToRead()}, 5)
    error = kind("not this value")
    alarm(error)
    with pytest.raises(kind) as raised:
        CALLS[call](cache)
    assert raised.value is error
    assert cache.get_many(["key", "other"]) == {"key": ("old", 5), "other": (1, 5)}
    assert sorted(cache) == ["key", "other", "slow"]


@pytest.mark.parametrize("kind", [TimeLimit, MemoryError, KeyboardInterrupt])
def test_signal_handler_exception_propagates_from_a_serializer(kind: Any, alarm: Any, make_cache: MakeCache) -> None:
    cache = make_cache(serializer=Slow)
    cache.put("key", "slow to read", 5)
    calls: list[Callable[[], Any]] = [
        lambda: cache.put("other", "slow"),
        lambda: cache.put_many({"other": "slow"}),
        lambda: cache.get("key"),
        lambda: cache.get_many(["key"]),
    ]
    for call in calls:
        error = kind("not this value")
        alarm(error)
        with pytest.raises(kind) as raised:
            call()
        assert raised.value is error
    assert list(cache) == ["key"]


def test_signal_handler_exception_propagates_from_reading_another_clients_value(
    alarm: Any, make_cache: MakeCache, reopen: MakeCache
) -> None:
    key = b"a secret of 16 bytes"
    cache = make_cache(signing_key=key)
    cache.put("key", SlowToRead(), 5)
    again = reopen(cache, signing_key=key)
    alarm(TimeLimit())
    with pytest.raises(TimeLimit):
        again.get("key")


def test_asynchronous_thread_exception_propagates(cache: Cache) -> None:
    import ctypes

    raised = list[str]()
    begun = threading.Event()

    class Begins:
        def __reduce__(self) -> Any:
            begun.set()
            end = time.monotonic() + 30
            while time.monotonic() < end:
                time.sleep(0.0005)
            return int, (5,)

    def work() -> None:
        try:
            cache.put("key", Begins())
        except BaseException as error:  # noqa: BLE001 - its kind is looked at below
            raised.append(type(error).__name__)

    thread = threading.Thread(target=work)
    thread.start()
    assert begun.wait(60)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(TimeLimit))
    thread.join(30)
    assert raised == ["TimeLimit"]


def test_exception_raised_by_a_value_propagates(cache: Cache) -> None:
    class Full:
        def __init__(self, kind: Any) -> None:
            self.kind = kind

        def __reduce__(self) -> Any:
            raise self.kind("its own reason")

    for kind in KINDS:
        with pytest.raises(kind, match="its own reason"):
            cache.put("key", Full(kind))
    for kind in (TypeError, ValueError, KeyError, AttributeError, pickle.PicklingError, RecursionError):
        with pytest.raises(SerializationError, match="its own reason") as raised:
            cache.put("key", Full(kind))
        assert type(raised.value.__cause__) is kind
    assert len(cache) == 0


def test_value_that_changes_during_pickling_is_rejected(cache: Cache) -> None:
    # Pickle itself says so, by a RuntimeError.
    class Grows:
        def __reduce__(self) -> Any:
            value[f"more {len(value)}"] = 1
            return int, (1,)

    value: dict[str, Any] = {f"key {number}": Grows() for number in range(10)}
    with pytest.raises(SerializationError, match="changed size") as raised:
        cache.put("key", value)
    assert type(raised.value.__cause__) is RuntimeError
    assert len(cache) == 0


def test_control_characters_of_a_class_or_a_key_are_not_printed_raw(make_cache: MakeCache) -> None:
    evil = type("Evil\x1b[31m\nname", (), {"__reduce__": lambda self: 5})
    cache = make_cache(serializer=types.SimpleNamespace(dumps=bytes, loads=json.loads))
    cache.put("key\x1b[31m\r\n\u202e", b"{\x1b[31m", 1)
    texts = list[str]()
    for call in (lambda: make_cache().put("key", evil()), lambda: cache.get("key\x1b[31m\r\n\u202e")):
        with pytest.raises(SerializationError) as raised:
            call()
        texts.append(str(raised.value))
    assert all(text.isprintable() for text in texts), texts
    assert "Evil" in texts[0]


def test_an_error_keeps_its_own_notes_and_cause(cache: Cache) -> None:
    class Noted:
        def __reduce__(self) -> Any:
            error = TimeLimit("late")
            error.add_note("a note")
            raise error from KeyError("why")

    with pytest.raises(TimeLimit) as raised:
        cache.put("key", Noted())
    assert raised.value.__notes__ == ["a note"]
    assert type(raised.value.__cause__) is KeyError
    assert sys.exc_info() == (None, None, None)
