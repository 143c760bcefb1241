"""Numeric arguments accept any Python number. Anything else is rejected with a short message."""

import datetime
import math
import unicodedata
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy
import pytest

from distributed_consistent_cache import Cache
from support.fixture_types import MakeCache, State
from support.samples.numbers import (
    CONTROL,
    INTS,
    LIVES,
    NO_NUMBERS,
    BrokenError,
    Float,
    Index,
    check_messages,
)


@pytest.mark.parametrize("kind", INTS, ids=lambda kind: kind.__name__)
def test_object_with_dunder_index_is_accepted_as_an_int(
    kind: Callable[[int], Any], cache: Cache, make_cache: MakeCache
) -> None:
    assert cache.put("key", 1, kind(5))
    assert cache.get("key") == (1, 5)
    assert type(cache.get("key")[1]) is int
    assert cache.put_many({"a": 1}, kind(6)) == []
    assert cache.put_many([("b", 1, kind(7))]) == []
    assert cache.get_many(["a", "b"]) == {"a": (1, 6), "b": (1, 7)}
    assert cache.remove("key", kind(6)) is True
    assert cache.remove_many(["a"], kind(7)) == 1
    assert cache.clear(kind(8)) == 1
    assert cache.put("key", 1, kind(9))
    assert cache.get("key", read_quorum=kind(2)) == (1, 9)
    with cache.serve(port=kind(0)) as server:
        assert server.port > 0
    with make_cache(replicas=kind(1), default_ttl=kind(60)) as other:
        other.put("key", 1)
        left = other.ttl("key")
        assert left is not None
        assert 30 < left <= 60


def test_dunder_index_is_called_once_per_call(cache: Cache) -> None:
    asked = []

    class Counts:
        def __index__(self) -> int:
            asked.append(1)
            return len(asked)

    cache.put_many({"a": 1, "b": 2}, Counts())
    assert {timestamp for _, timestamp in cache.get_many(["a", "b"]).values()} == {1}


@pytest.mark.parametrize("ttl", LIVES, ids=range(len(LIVES)))
def test_a_ttl_is_a_number_or_a_timedelta(ttl: Any, cache: Cache, make_cache: MakeCache) -> None:
    assert cache.put("put", 1, ttl=ttl)
    assert cache.put_many({"many": 1}, ttl=ttl) == []
    cache.put("touched", 1)
    assert cache.touch("touched", ttl)
    with make_cache(default_ttl=ttl) as other:
        other.put("default", 1)
        lives = [*map(cache.ttl, ("put", "many", "touched")), other.ttl("default")]
    assert all(left is not None and 30 < left <= 60.001 for left in lives), lives


def test_infinity_of_any_type_never_expires_and_a_float_overflow_is_refused(cache: Cache) -> None:
    for ttl in (math.inf, numpy.float32("inf"), Float(math.inf)):
        assert cache.put("key", 1, ttl=ttl)
        assert cache.ttl("key") is None
    assert cache.put("key", 1, ttl=Decimal("Infinity"))
    for beyond in (10**400, Index(10**400), Fraction(10**400), Decimal("1e400"), Decimal("-1e400")):
        with pytest.raises(ValueError, match=r"^ttl is .*, but must be above 0"):
            cache.put("key", 1, ttl=beyond)


def test_a_number_that_is_no_float_is_refused_by_name(cache: Cache, make_cache: MakeCache, state: State) -> None:
    before = state(cache)
    for given in (Decimal("NaN"), Decimal("sNaN")):
        with pytest.raises(ValueError, match=r"^ttl is .*, but must be above 0 .*; nothing was done$"):
            cache.put("key", 1, ttl=given)
        with pytest.raises(ValueError, match=r"^default_ttl is .*, but must be above 0 .*; nothing was done$"):
            make_cache(default_ttl=given)
    assert state(cache) == before


@pytest.mark.parametrize("given", NO_NUMBERS, ids=range(len(NO_NUMBERS)))
def test_number_lookalike_is_rejected(given: Any, cache: Cache, make_cache: MakeCache, state: State) -> None:
    before = state(cache)
    is_time = isinstance(given, datetime.date | numpy.datetime64)
    advice = r"Pass cache\.now" if is_time else "For an expiry time, pass ttl=$"
    with pytest.raises(TypeError, match=rf"^timestamp must be int or None, not .*; nothing was done\. {advice}"):
        cache.put("key", 1, given)
    with pytest.raises(TypeError, match=r"^ttl must be float, int, timedelta or None, not .*; nothing was done$"):
        cache.put("key", 1, ttl=given)

    if isinstance(given, str) and given.isdigit():
        # Unlike the argument of a call, a setting may be text.
        with pytest.raises(ValueError, match=r"^replicas is 5, but must be from 1 to "):
            make_cache(replicas=given)
    else:
        with pytest.raises(TypeError, match=r"^replicas must be int, not .*; nothing was done$"):
            make_cache(replicas=given)
    assert state(cache) == before


def test_a_timedelta_is_no_timestamp(cache: Cache) -> None:
    for given in (datetime.timedelta(1), numpy.timedelta64(1, "s"), 5.0, Float(5.0), Decimal(5)):
        with pytest.raises(TypeError, match=r"^timestamp must be int or None"):
            cache.put("key", 1, given)


def test_exception_from_dunder_index_propagates(cache: Cache, make_cache: MakeCache, state: State) -> None:
    class Broken:
        def __index__(self) -> int:
            raise BrokenError

        __float__ = __index__  # type: ignore[assignment]

    before = state(cache)
    for call in (
        lambda: cache.put("key", 1, Broken()),
        lambda: cache.put("key", 1, ttl=Broken()),
        lambda: make_cache(replicas=Broken()),
    ):
        with pytest.raises(BrokenError):
            call()  # type: ignore[no-untyped-call]
    assert state(cache) == before


CALLS: dict[str, Callable[[Cache, Any], Any]] = {
    "put timestamp": lambda cache, given: cache.put("key", 1, given),
    "put ttl": lambda cache, given: cache.put("key", 1, ttl=given),
    "put quorum": lambda cache, given: cache.put("key", 1, write_quorum=given),
    "put key": lambda cache, given: cache.put(given, 1),
    "get key": lambda cache, given: cache.get(given),
    "get quorum": lambda cache, given: cache.get("key", read_quorum=given),
    "in": lambda cache, given: given in cache,
    "touch key": lambda cache, given: cache.touch(given, 1),
    "touch": lambda cache, given: cache.touch("key", given),
    "ttl": lambda cache, given: cache.ttl(given),
    "remove": lambda cache, given: cache.remove("key", given),
    "remove key": lambda cache, given: cache.remove(given),
    "put_many": lambda cache, given: cache.put_many({"key": 1}, given),
    "put_many items": lambda cache, given: cache.put_many([("key", 1), given]),
    "put_many key": lambda cache, given: cache.put_many([("key", 1), (given, 1)]),
    "put_many own timestamp": lambda cache, given: cache.put_many([("key", 1), ("key", 1, given)]),
    "get_many key": lambda cache, given: cache.get_many(["key", given]),
    "get_many on_error": lambda cache, given: cache.get_many(["key"], on_error=given),
    "remove_many key": lambda cache, given: cache.remove_many(["key", given]),
    "remove_many": lambda cache, given: cache.remove_many(["key"], given),
    "clear": lambda cache, given: cache.clear(given),
    "explain": lambda cache, given: cache.explain(given),
    "serve host": lambda cache, given: cache.serve(given),
    "serve port": lambda cache, given: cache.serve(port=given),
    "allow_remote": lambda cache, given: cache.serve(allow_remote=given),
    "metrics_only": lambda cache, given: cache.serve(metrics_only=given),
    "on_event": lambda cache, given: cache.on_event(given),
    "save": lambda cache, given: cache.save(given),
    "save below": lambda cache, given: cache.save(f"/nowhere/{given}" if isinstance(given, str) else given),
    "restore": lambda cache, given: cache.restore(given),
}


ARGUMENTS = [
    "replicas", "write_quorum", "read_quorum", "serializer", "decode", "compression", "signing_key", "default_ttl",
    "clock",
]  # fmt: skip


@pytest.mark.parametrize("name", CALLS)
def test_error_message_is_short_and_escaped_for_any_argument(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignored: list[Any], make_cache: MakeCache
) -> None:
    def call(given: Any) -> None:
        with make_cache() as cache:
            CALLS[name](cache, given)

    monkeypatch.chdir(tmp_path)
    check_messages(call)
    assert ignored == []


@pytest.mark.parametrize("name", ARGUMENTS)
def test_constructor_error_message_is_short_and_escaped(name: str, ignored: list[Any], make_cache: MakeCache) -> None:
    check_messages(lambda given: make_cache(**{name: given}).close())
    assert ignored == []


def test_the_text_of_a_foreign_error_is_truncated_and_escaped(cache: Cache, ignored: list[Any]) -> None:
    class Fails:
        def __init__(self, error: BaseException) -> None:
            self.error = error

        def __reduce__(self) -> Any:
            raise self.error

    class WithoutTextError(ValueError):
        def __str__(self) -> str:
            raise BrokenError

    for error in (ValueError(CONTROL * 10**4), ValueError("\ud800"), WithoutTextError(), KeyError(10**5000)):
        for call in (lambda: cache.put("key", Fails(error)), lambda: cache.put_many({CONTROL * 100: Fails(error)})):  # noqa: B023
            with pytest.raises(Exception, match="cannot be pickled") as raised:
                call()
            text = str(raised.value)
            assert len(text) < 1200
            assert not [c for c in text if unicodedata.category(c) in ("Cc", "Cf", "Cs")], repr(text)
            assert raised.value.__cause__ is error
    assert ignored == []


def test_cache_is_truthy_even_when_empty_or_closed(cache: Cache) -> None:
    assert bool(cache) is True
    assert (cache or None) is cache
    cache.put("key", 1)
    assert bool(cache) is True
    cache.close()
    assert bool(cache) is True
