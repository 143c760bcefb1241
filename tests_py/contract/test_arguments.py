"""A bad argument is refused by name, with what was given and what it must be, and nothing was done."""

import enum
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError, KeyTooLargeError, ValueTooLargeError
from support.fixture_types import MakeCache, State
from support.samples.arguments import Call, Like, Number, Text, check_refused

LAST = 2**63 - 1


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache:
    """Two entries, and the tombstone of a third."""
    cache = make_cache()
    cache.put_many({"a": 1, "b": "two"}, 10)
    cache.remove("gone", 10)
    return cache


# Arguments of `Cache(...)`, the error's type, and a pattern of its whole message without the end that all have.
BAD_CACHES: list[tuple[dict[str, Any], type[Exception], str]] = [
    ({"replicas": 0}, ValueError, "replicas is 0, but must be from 1 to 3"),
    ({"replicas": 4}, ValueError, "replicas is 4, but must be from 1 to 3"),
    ({"replicas": -1}, ValueError, "replicas is -1, but must be from 1 to 3"),
    ({"replicas": False}, TypeError, "replicas must be int.*, not bool"),
    ({"replicas": "all"}, TypeError, "replicas must be int.*, not str 'all'"),
    *(
        (given, error, message.replace("QUORUM", name))
        for name in ("write_quorum", "read_quorum")
        for given, error, message in (
            ({name: 0}, ValueError, "QUORUM is 0, but must be from 1 to 3"),
            ({name: 4}, ValueError, "QUORUM is 4, but must be from 1 to 3"),
            ({name: 2**70}, ValueError, f"QUORUM is {2**70}, but must be from 1 to 3"),
            ({name: 256}, ValueError, "QUORUM is 256, but must be from 1 to 3"),
            ({name: -1}, ValueError, "QUORUM is -1, but must be from 1 to 3"),
            ({name: 2, "replicas": 1}, ValueError, "QUORUM is 2, but must be from 1 to 1"),
            ({name: "two"}, ValueError, "QUORUM is 'two', but must be \"one\", \"majority\", \"all\" or an int"),
            ({name: "none"}, ValueError, "QUORUM is 'none', but must be \"one\", \"majority\", \"all\" or an int"),
            ({name: True}, TypeError, "QUORUM must be int.*, not bool"),
            ({name: 1.0}, TypeError, "QUORUM must be int.*, not float"),
        )
    ),
]  # fmt: skip


@pytest.mark.parametrize(("arguments", "error", "message"), BAD_CACHES, ids=lambda given: repr(given)[:50])
def test_constructor_rejects_an_invalid_argument(
    arguments: dict[str, Any], error: type[Exception], message: str, make_cache: MakeCache
) -> None:
    with pytest.raises(error, match=f"^(?i:{message}); nothing was done$") as raised:
        make_cache(**{"replicas": 3} | arguments)
    assert type(raised.value) is error


@pytest.mark.parametrize("arguments", [{"capacity": 3}, {"Replicas": 3}])
def test_an_unknown_argument_is_refused(arguments: dict[str, Any], make_cache: MakeCache) -> None:
    with pytest.raises(TypeError, match="unexpected keyword"):
        make_cache(**arguments)


# Every call that takes such an argument.
WITH_A_KEY: dict[str, Call] = {
    "put": lambda cache, key: cache.put(key, 1),
    "get": lambda cache, key: cache.get(key),
    "remove": lambda cache, key: cache.remove(key),
    "in": lambda cache, key: key in cache,
    "put_many": lambda cache, key: cache.put_many([(key, 1)]),
    "get_many": lambda cache, key: cache.get_many([key]),
    "remove_many": lambda cache, key: cache.remove_many([key]),
}
WITH_A_TIMESTAMP: dict[str, Call] = {
    "put": lambda cache, timestamp: cache.put("a", 2, timestamp),
    "remove": lambda cache, timestamp: cache.remove("a", timestamp),
    "put_many": lambda cache, timestamp: cache.put_many({"a": 2}, timestamp),
    "put_many, of nothing": lambda cache, timestamp: cache.put_many([], timestamp),
    "put_many, of an item": lambda cache, timestamp: cache.put_many([("a", 2, timestamp)]),
    "remove_many": lambda cache, timestamp: cache.remove_many(["a"], timestamp),
    "clear": lambda cache, timestamp: cache.clear(timestamp),
}
WITH_A_QUORUM: dict[str, Call] = {
    "put": lambda cache, quorum: cache.put("a", 2, write_quorum=quorum),
    "remove": lambda cache, quorum: cache.remove("a", write_quorum=quorum),
    "put_many": lambda cache, quorum: cache.put_many({"a": 2}, write_quorum=quorum),
    "remove_many": lambda cache, quorum: cache.remove_many(["a"], write_quorum=quorum),
    "get": lambda cache, quorum: cache.get("a", read_quorum=quorum),
    "get_many": lambda cache, quorum: cache.get_many(["a"], read_quorum=quorum),
}


@pytest.mark.parametrize("key", [b"a", 1, None, ["a"], ("a",), Like()], ids=lambda key: type(key).__name__)
def test_non_str_key_is_rejected(key: Any, cache: Cache, state: State) -> None:
    message = f"^key must be str, not {type(key).__name__}; nothing was done$"
    check_refused(cache, state, WITH_A_KEY, key, TypeError, message)


@pytest.mark.parametrize("key", ["\ud800", "a\udfffb"], ids=ascii)
def test_key_with_a_lone_surrogate_is_rejected(key: str, cache: Cache, state: State) -> None:
    check_refused(cache, state, WITH_A_KEY, key, ValueError, "surrogates not allowed")


@pytest.mark.parametrize("timestamp", [-1, -(2**63), -(2**70), Number(-2)])
def test_a_negative_timestamp_is_a_value_error(timestamp: int, cache: Cache, state: State) -> None:
    message = rf"^timestamp is {int(timestamp)}, but must be from 0 to 2\*\*63-1; nothing was done$"
    check_refused(cache, state, WITH_A_TIMESTAMP, timestamp, ValueError, message)


@pytest.mark.parametrize("timestamp", [2**63, 2**64 - 1, 2**64, 2**200, Number(2**63 + 1)])
def test_a_timestamp_above_2_to_63_is_an_overflow_error(timestamp: int, cache: Cache, state: State) -> None:
    message = rf"^timestamp is {int(timestamp)}, but must be from 0 to 2\*\*63-1; nothing was done$"
    check_refused(cache, state, WITH_A_TIMESTAMP, timestamp, OverflowError, message)


@pytest.mark.parametrize("timestamp", [True, "1", Fraction(1), Like()], ids=lambda given: type(given).__name__)
def test_a_timestamp_of_another_type_is_a_type_error(timestamp: Any, cache: Cache, state: State) -> None:
    kind = type(timestamp).__name__
    message = rf"^timestamp must be int or None, not {kind}; nothing was done\. "
    others = dict(WITH_A_TIMESTAMP)
    clear = {"clear": others.pop("clear")}
    check_refused(cache, state, others, timestamp, TypeError, message + "For an expiry time, pass ttl=$")
    check_refused(cache, state, clear, timestamp, TypeError, message + r"clear\(\) takes no pattern")


def test_a_float_timestamp_is_a_type_error_that_shows_the_conversion(cache: Cache, state: State) -> None:
    message = r"^timestamp must be int or None, not float; nothing was done\. Pass cache\.now"
    check_refused(cache, state, WITH_A_TIMESTAMP, 1.0, TypeError, message)


@pytest.mark.parametrize("quorum", [0, "one more", 256, 2**70, -1])
def test_a_quorum_beyond_the_replicas_is_a_value_error(quorum: int | str, cache: Cache, state: State) -> None:
    quorum = cache.replicas + 1 if quorum == "one more" else quorum
    message = rf"^(read|write)_quorum is {quorum}, but must be from 1 to {cache.replicas}; nothing was done$"
    check_refused(cache, state, WITH_A_QUORUM, quorum, ValueError, message)


@pytest.mark.parametrize("quorum", ["most", "", "One"])
def test_an_unknown_word_for_a_quorum_is_a_value_error(quorum: str, cache: Cache, state: State) -> None:
    message = f'^(read|write)_quorum is {quorum!r}, but must be "one", "majority", "all" or an int; nothing was done$'
    check_refused(cache, state, WITH_A_QUORUM, quorum, ValueError, message)


@pytest.mark.parametrize("quorum", [True, 1.0, b"one"], ids=repr)
def test_a_quorum_of_another_type_is_a_type_error(quorum: Any, cache: Cache, state: State) -> None:
    message = f"^(read|write)_quorum must be int or str, not {type(quorum).__name__}; nothing was done$"
    check_refused(cache, state, WITH_A_QUORUM, quorum, TypeError, message)


@pytest.mark.parametrize("item", ["ab", ("a",), ("a", 1, 1, 1), None, 5, ()], ids=repr)
def test_put_many_rejects_an_item_that_is_not_a_pair_or_triple(item: Any, cache: Cache, state: State) -> None:
    message = r"^an item must be \(key, value\) or \(key, value, timestamp\)"
    check_refused(cache, state, {"put_many": lambda cache, item: cache.put_many([item])}, item, TypeError, message)


ODD: Any = type("\x1b[31m", (), {})


OTHERS: dict[str, tuple[Callable[[Cache], Any], type[Exception], str]] = {
    "no items": (lambda cache: cache.put_many(5), TypeError, "^items must be .* iterable .*, not int; nothing was"),
    "no keys": (lambda cache: cache.get_many(5), TypeError, "^keys must be an iterable of str, not int; nothing"),
    "no keys to remove": (lambda cache: cache.remove_many(ODD()), TypeError, r"^keys must be .*, not \\u{1b}\[31m;"),
    "odd items": (lambda cache: cache.put_many(ODD()), TypeError, r"^items must be .*, not \\u{1b}\[31m; nothing was"),
    "letters for keys": (lambda cache: cache.get_many("abc"), TypeError, "^keys must be an iterable of str, not str;"),
    "letters to remove": (lambda cache: cache.remove_many("abc"), TypeError, "^keys must be an iterable of str, not"),
    "no value": (lambda cache: cache.put("a"), TypeError, "value"),
    "a quorum without its name": (lambda cache: cache.put("a", 1, 1, "one"), TypeError, "positional"),
}  # fmt: skip


@pytest.mark.parametrize("what", OTHERS)
def test_method_rejects_an_invalid_argument(what: str, cache: Cache, state: State) -> None:
    call, error, message = OTHERS[what]
    check_refused(cache, state, {what: lambda cache, _: call(cache)}, None, error, message)


@pytest.mark.parametrize(
    "key",
    ["k" * 65536, "é" * 32768, "\U0001f980" * 16384, "\0" * 65536],
    ids=["one byte", "two bytes", "four bytes", "zeros"],
)
def test_a_key_of_64_kib_is_the_longest(key: str, make_cache: MakeCache, state: State) -> None:
    cache = make_cache()
    assert cache.put(key, 1, 1) is True
    assert cache.get(key) == (1, 1)
    assert key in cache
    assert list(cache) == [key]
    longer = key + "x"
    before = state(cache)
    calls: list[Callable[[], Any]] = [
        lambda: cache.put(longer, 1),
        lambda: cache.get(longer),
        lambda: cache.remove(longer),
        lambda: longer in cache,
        lambda: cache.put_many({longer: 1}),
        lambda: cache.get_many([longer]),
    ]
    for call in calls:
        with pytest.raises(
            KeyTooLargeError,
            match=r"^the key has 65537 bytes in UTF-8, the maximum is 65536;( \w+ stopped at \w+ 0, .*;)? nothing was ",
        ):
            call()
    assert state(cache) == before
    assert cache.remove(key, 2) is True
    assert len(cache) == 0


def test_errors_of_size_are_value_errors_and_cache_errors() -> None:
    for error in (KeyTooLargeError, ValueTooLargeError):
        assert issubclass(error, CacheError)
        assert issubclass(error, ValueError)


class Level(enum.IntEnum):
    LOW = 4


@pytest.mark.parametrize("timestamp", [0, 1, LAST, Number(7), Level.LOW])
def test_every_int_in_the_range_is_a_timestamp(timestamp: int, cache: Cache) -> None:
    assert cache.put("new", "value", timestamp) is True
    found = cache.get("new")
    assert found == ("value", int(timestamp))
    assert type(found[1]) is int


def test_str_subclass_is_a_valid_key(cache: Cache) -> None:
    cache.put(Text("mine"), 1, 1)
    assert cache.get("mine") == cache.get(Text("mine")) == (1, 1)
    assert [type(key) for key in cache] == [str] * 3
