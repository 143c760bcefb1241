"""The error that ends a call with many entries says how many were done, which stopped it, and that the rest was
not: ours in their message, and all in a note. One value that cannot be read does not hide the others."""

import json
import pickle
import re
import signal
import sqlite3
import sys
import types
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import (
    Cache,
    CacheError,
    ClosedError,
    KeyTooLargeError,
    SerializationError,
)
from support.fixture_types import MakeCache
from support.samples.keys import names

# Around the ends of batches, and of what is shared among threads.
PLACES = [0, 1, 2, 63, 64, 255, 256, 257, 600]


def put_many(cache: Cache, keys: Iterable[Any]) -> Any:
    return cache.put_many((key, 1, 5) for key in keys)


def remove_many(cache: Cache, keys: Iterable[Any]) -> Any:
    return cache.remove_many(keys, 9)


def get_many(cache: Cache, keys: Iterable[Any]) -> Any:
    return cache.get_many(keys)


VERBS: dict[str, tuple[Callable[[Cache, Iterable[Any]], Any], str, str]] = {
    "put_many": (put_many, "item", "written"),
    "remove_many": (remove_many, "key", "done"),
    "get_many": (get_many, "key", "read"),
}
WRONG_KEYS: dict[str, tuple[Any, type[Exception], str]] = {
    "an int": (5, TypeError, "5"),
    "bytes": (b"key", TypeError, "b'key'"),
    "None": (None, TypeError, "None"),
    "an object": (object(), TypeError, "a object"),
    "a surrogate": ("\ud800", ValueError, r"'\ud800'"),
    "a long key": ("k" * 65537, KeyTooLargeError, "'kkkk"),
}


def done(cache: Cache, verb: str) -> set[str]:
    """The keys that a call of this verb, which writes, has reached."""
    return set(cache) if verb == "put_many" else set(names(700)) - set(cache)


@pytest.mark.parametrize("at", PLACES)
@pytest.mark.parametrize("wrong", WRONG_KEYS)
@pytest.mark.parametrize("verb", VERBS)
def test_invalid_key_error_names_the_key_and_the_progress(verb: str, wrong: str, at: int, cache: Cache) -> None:
    call, one, word = VERBS[verb]
    key, error, shown = WRONG_KEYS[wrong]
    if verb != "put_many":
        cache.put_many(dict.fromkeys(names(700), 1), 1)
    taken = []

    def keys() -> Iterator[Any]:
        for one in [*names(at), key, *names(50)]:
            taken.append(one)
            yield one

    with pytest.raises(error) as raised:
        call(cache, keys())
    text = str(raised.value)
    many, verbs = ("" if at == 1 else "s"), ("is" if at == 1 else "are")
    assert f"; {verb} stopped at {one} {at}, {shown}" in text
    said, became = f": {at} {one}{many} {verbs} {word}, it and those after it are not", "; nothing was (done|written)"
    # What a single call says became of the cache is true where nothing was done.
    assert re.search(re.escape(said) + (became if at == 0 else "") + "$", text), text
    assert len(re.findall(became, text)) == (at == 0), text
    assert len(text) < 500
    (note,) = raised.value.__notes__
    assert note.startswith(f"stopped at {one} {at}, {shown}")
    assert note.endswith(f": the {one}s before it are {word}, it and those after it are not")
    assert len(taken) == at + 1, "no more is taken than is used"
    if verb != "get_many":
        assert done(cache, verb) == set(names(at))


@pytest.mark.parametrize("at", [0, 3, 300])
def test_a_value_that_cannot_be_written_is_named(at: int, cache: Cache) -> None:
    with pytest.raises(SerializationError) as raised:
        cache.put_many([*((key, 1) for key in names(at)), ("bad", lambda: 1), ("later", 1)])
    text = str(raised.value)
    ending = rf"; put_many stopped at item {at}, 'bad': {at} items are written, it and those after it are not"
    became = "; (the cache is unchanged|nothing was .*)"
    assert re.search(ending + (became if at == 0 else "") + "$", text), text
    assert len(re.findall(became, text)) == (at == 0), text
    assert "later" not in cache


class PlainError(Exception):
    """One that has nothing but its text."""


class SourceError(CacheError):
    """An application's subclass of one of ours."""


class DetailedError(Exception):
    """One that makes its text itself."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code

    def __str__(self) -> str:
        return f"code {self.code}"


@pytest.mark.parametrize("at", [0, 1, 2, 300])
@pytest.mark.parametrize("verb", VERBS)
def test_iterable_error_propagates_and_reports_the_progress(verb: str, at: int, cache: Cache) -> None:
    call, one, word = VERBS[verb]
    failures: dict[str, BaseException] = {
        "text": RuntimeError("the source failed"),
        "own class": PlainError("the source failed"),
        "no text": PlainError(),
        "details": DetailedError(7),
        "two parts": ValueError("a", "b"),
        "a number": RuntimeError(7),
        "an end": SystemExit("bye"),
        "a group": ExceptionGroup("two", [ValueError(1), ValueError(2)]),
        "a key that is no text": KeyError(5),
        "no key": KeyError(),
    }
    if verb != "put_many":
        cache.put_many(dict.fromkeys(names(700), 1), 1)

    def keys(failure: BaseException) -> Iterator[str]:
        yield from names(at)
        raise failure

    done_of_it = {0: f"nothing is {word}", 1: f"it is {word}, and nothing after it"}
    ones = f"{at} {one}" + ("" if at == 1 else "s")
    said = f"{verb} stopped after {ones}: " + done_of_it.get(at, f"they are {word}, and nothing after them")
    for name, failure in failures.items():
        before = str(failure)
        with pytest.raises(type(failure)) as raised:
            call(cache, keys(failure))
        assert raised.value is failure
        assert failure.__notes__ == [said]
        assert str(failure) == before, name
    if verb != "get_many":
        assert done(cache, verb) == set(names(at))


@pytest.mark.parametrize("verb", VERBS)
def test_foreign_error_gets_a_note_and_is_otherwise_unchanged(verb: str, cache: Cache) -> None:
    call, one, word = VERBS[verb]
    said = f"{verb} stopped after 3 {one}s: they are {word}, and nothing after them"
    failures: list[tuple[BaseException, dict[str, Any]]] = [
        (TimeoutError("late"), {"errno": None}),
        (OSError(), {"errno": None}),
        (ConnectionResetError(104, "reset"), {"errno": 104, "strerror": "reset"}),
        (FileNotFoundError(2, "No such file", "rows.csv"), {"errno": 2, "filename": "rows.csv"}),
        (KeyError("row"), {}),
        (TypeError("not a row"), {}),
        (PlainError("the source failed; nothing was read"), {}),
        (SourceError("the source failed"), {}),
        (ImportError("nope", name="rows"), {"name": "rows", "msg": "nope"}),
        (SyntaxError("odd", ("rows.py", 7, 1, "x")), {"lineno": 7, "msg": "odd"}),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), {"object": b"\xff", "reason": "bad"}),
        (json.JSONDecodeError("bad", "document", 1), {"msg": "bad", "pos": 1}),
        (sqlite3.OperationalError("locked"), {}),
        (StopAsyncIteration("over"), {}),
    ]

    def keys(failure: BaseException) -> Iterator[str]:
        yield from names(3)
        raise failure

    for failure, kept in failures:
        before = str(failure), failure.args
        with pytest.raises(type(failure)) as raised:
            call(cache, keys(failure))
        assert raised.value is failure
        assert (str(failure), failure.args) == before
        assert {name: getattr(failure, name) for name in kept} == kept
        copy = pickle.loads(pickle.dumps(failure))
        assert type(copy) is type(failure)
        assert failure.__notes__ == [said]
        assert {name: getattr(copy, name) for name in kept} == kept
        assert all(type(argument).__module__ == "builtins" for argument in copy.args)


def test_an_error_of_a_nested_bulk_call_describes_both_calls(cache: Cache, make_cache: MakeCache) -> None:
    other = make_cache()

    def keys() -> Iterator[str]:
        yield "first"
        put_many(other, ["second", "third", 5])

    with pytest.raises(TypeError) as raised:
        put_many(cache, keys())
    inner = "put_many stopped at item 2, 5: 2 items are written, it and those after it are not"
    outer = "put_many stopped after 1 item: it is written, and nothing after it"
    assert str(raised.value) == f"key must be str, not int; {inner}; {outer}"
    assert len(raised.value.__notes__) == 2


@pytest.mark.parametrize("at", [0, 1, 300])
def test_exception_raised_by_a_value_names_the_key(at: int, cache: Cache) -> None:
    class Fails:
        def __reduce__(self) -> Any:
            raise failure

    failures: list[Exception] = [OSError(5, "Input/output error"), TimeoutError("late"), OSError(5, "a", "b")]
    for failure in failures:
        with pytest.raises(OSError, match="stopped at item") as raised:
            cache.put_many([*((key, 1, 5) for key in names(at)), ("bad", Fails())])
        assert raised.value is failure
        assert "stopped" not in str(failure)
        assert failure.__notes__[0].startswith(f"stopped at item {at}, 'bad': ")


def test_refused_items_are_not_reported_as_written(cache: Cache) -> None:
    cache.put_many(dict.fromkeys(names(200), 1), 9)
    said = "300 items are written or refused (200), it and those after it are not"
    with pytest.raises(TypeError, match=re.escape(f"stopped at item 300, 5: {said}")):
        put_many(cache, [*names(300), 5])

    def keys() -> Iterator[str]:
        yield from names(300)
        raise RuntimeError

    with pytest.raises(RuntimeError, match=r"300 items: they are written or refused \(200\), and nothing after them"):
        put_many(cache, keys())


def test_iterable_error_takes_precedence_over_a_warning_raised_as_an_error(cache: Cache) -> None:
    cache.put("known", "old")

    def keys() -> Iterator[str]:
        yield "known"
        raise KeyboardInterrupt

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(KeyboardInterrupt, match=r"after 1 item: it is written or refused \(1\)"):
            put_many(cache, keys())


@pytest.mark.parametrize("verb", VERBS)
def test_ctrl_c_reports_the_progress(verb: str, cache: Cache) -> None:
    call, one, word = VERBS[verb]

    def keys() -> Iterator[str]:
        for number, key in enumerate(names(100_000)):
            if number == 700:
                signal.raise_signal(signal.SIGINT)
            yield key

    with pytest.raises(KeyboardInterrupt) as raised:
        call(cache, keys())
    (note,) = raised.value.__notes__
    found = re.fullmatch(rf"{verb} stopped after (\d+) {one}s: they are {word}, and nothing after them", note)
    assert found, note
    assert int(found[1]) >= 700
    if verb == "put_many":
        assert set(cache) == set(names(int(found[1])))


def test_close_during_a_bulk_call_reports_the_progress(cache: Cache) -> None:
    def keys() -> Iterator[str]:
        yield from names(300)
        cache.close()
        yield "later"

    with pytest.raises(ClosedError) as raised:
        cache.remove_many(keys())
    assert "the cache is closed; remove_many stopped at key " in str(raised.value)
    assert "nothing was done" not in str(raised.value)


@pytest.fixture
def with_unreadable(cache: Cache, reopen: MakeCache) -> Cache:
    """A hundred values, of which number 7 and 70 are of a class that is no more."""
    module = types.ModuleType("models_of_last_week")
    module.User = type("User", (), {"__module__": module.__name__})  # type: ignore[attr-defined]
    sys.modules[module.__name__] = module
    cache.put_many({key: module.User() if key in ("key 7", "key 70") else key for key in names(100)}, 3)
    del sys.modules[module.__name__]
    return reopen(cache)


def test_one_value_that_cannot_be_read_does_not_hide_the_others(with_unreadable: Cache) -> None:
    cache, keys = with_unreadable, [*names(100), "absent"]
    readable = {key: (key, 3) for key in names(100) if key not in ("key 7", "key 70")}
    skipped = cache.get_many(keys, on_error="skip")
    assert skipped == readable
    assert list(skipped) == list(readable)
    returned = cache.get_many(iter(keys), on_error="return")
    assert list(returned) == names(100)
    for key in ("key 7", "key 70"):
        error, timestamp = returned.pop(key)
        assert type(error) is SerializationError
        assert isinstance(error.__cause__, ModuleNotFoundError)
        assert f'the value stored under "{key}" cannot be read' in str(error)
        assert str(error).endswith("; the cache is unchanged")
        assert timestamp == 3
    assert returned == readable
    for arguments in ({}, {"on_error": "raise"}):
        with pytest.raises(SerializationError) as raised:
            cache.get_many(keys, **arguments)  # type: ignore[arg-type]
        said = "; get_many stopped at key 7, 'key 7': 7 keys are read, it and those after it are not"
        assert str(raised.value).endswith(said)


def test_on_error_is_for_values_and_not_for_keys(with_unreadable: Cache) -> None:
    for on_error in ("skip", "return"):
        with pytest.raises(TypeError, match="stopped at key 1, 5: 1 key is read"):
            with_unreadable.get_many(["key 7", 5], on_error=on_error)  # type: ignore[list-item,arg-type]


@pytest.mark.parametrize(("given", "error"), [("ignore", ValueError), ("", ValueError), (None, None), (1, TypeError)])
def test_unknown_on_error_is_rejected(given: Any, error: type[Exception] | None, cache: Cache) -> None:
    if error is None:
        assert cache.get_many([], on_error=given) == {}
        return
    with pytest.raises(error, match=r"^on_error (is|must be) .*; nothing was done$"):
        cache.get_many(["key"], on_error=given)


def test_tampered_value_is_skipped_like_one_of_a_missing_class(make_cache: MakeCache, reopen: MakeCache) -> None:
    signed = make_cache(signing_key=b"k" * 16)
    signed.put_many({"a": 1, "b": 2}, 1)
    unsigned = reopen(signed, signing_key=None)
    unsigned.put("c", 3, 1)
    assert unsigned.get_many(["a", "b", "c"], on_error="skip") == {"c": (3, 1)}
    found = unsigned.get_many(["a", "c"], on_error="return")
    assert (type(found["a"][0]), found["c"]) == (SerializationError, (3, 1))
