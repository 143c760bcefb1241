"""A memoized function keeps its signature. Its keys depend on the arguments, and are the same in every process."""

import asyncio
import copy
import datetime
import enum
import functools
import gc
import inspect
import subprocess
import sys
import weakref
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest

from distributed_consistent_cache import Cache


class Colour(enum.Enum):
    RED = 1


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Filter:
    city: str
    ages: tuple[int, int]


class User:
    def __init__(self, number: int) -> None:
        self.number = number

    def __cache_key__(self) -> int:
        return self.number


def counted(cache: Cache[Any], **how: Any) -> Any:
    """A function that says which of its calls this is."""
    calls: list[Any] = []

    @cache.memoize(ttl=60, **how)
    def call(what: Any, of: int = 2, *, by: str = "name") -> int:
        """Say which call it is."""
        calls.append((what, of, by))
        return len(calls)

    return call


def test_positional_and_keyword_arguments_give_the_same_key(cache: Cache[Any]) -> None:
    call = counted(cache)
    assert [call(1), call(1, 2), call(what=1), call(of=2, what=1), call(1, by="name")] == [1] * 5
    assert [call(1, 3), call("1"), call(1, by="age"), call(True), call(1.0)] == [2, 3, 4, 5, 6]
    assert call.cache_info() == (4, 6)
    with pytest.raises(TypeError, match="missing a required argument"):
        call()


@pytest.mark.parametrize(
    ("one", "same", "other"),
    [
        ([1, {"a": 2, "b": 3}], [1, {"b": 3, "a": 2}], [1, {"a": 3, "b": 2}]),
        ({3, 1, 2}, {1, 2, 3}, {1, 2}),
        (Filter("Rome", (1, 2)), Filter("Rome", (1, 2)), Filter("Rome", (1, 3))),
        (User(7), User(7), User(8)),
        (Point(1, 2), Point(1, 2), (1, 2)),
        (Colour.RED, Colour.RED, "RED"),
        (datetime.date(2026, 1, 2), datetime.date(2026, 1, 2), datetime.date(2026, 1, 3)),
        ("long" * 100, "long" * 100, "long" * 101),
        (int, int, str),
        ("it's", "it's", 'it"s'),
        ("\ud800", "\ud800", "\ud801"),
    ],
    ids=[
        "nested",
        "set",
        "dataclass",
        "own key",
        "named tuple",
        "enum",
        "date",
        "long",
        "class",
        "quotes",
        "surrogate",
    ],
)
def test_arguments_are_distinguished_by_their_contents(cache: Cache[Any], one: Any, same: Any, other: Any) -> None:
    call = counted(cache)
    assert [call(one), call(same), call(other)] == [1, 1, 2]
    assert call(what=same) == 1
    assert call.invalidate(one)
    assert call(same) == 3


def test_numpy_scalars_have_the_keys_of_python_numbers(cache: Cache[Any]) -> None:
    numpy = pytest.importorskip("numpy")
    call = counted(cache)
    assert [call(5), call(numpy.int64(5)), call(1.5), call(numpy.float64(1.5))] == [1, 1, 2, 2]


def test_indistinguishable_arguments_are_refused_with_a_reason(cache: Cache[Any]) -> None:
    call = counted(cache)
    with pytest.raises(TypeError, match=r"cannot build a cache key from builtins\.object"):
        call(object())
    by_id = counted(cache, key=lambda what, **_: id(what))
    thing = object()
    assert [by_id(thing), by_id(thing), by_id(object())] == [1, 1, 2]


def test_results_can_be_invalidated_refreshed_and_versioned(cache: Cache[Any]) -> None:
    call, next_version = counted(cache), counted(cache, version=2)
    assert [call("a"), call("b"), next_version("a")] == [1, 2, 1]
    assert (call.invalidate("a"), call.invalidate("a")) == (True, False)
    assert [call("a"), call.refresh("b"), call("b")] == [3, 4, 4]
    assert call.invalidate_all() == 2
    assert [call("a"), call("b"), next_version("a")] == [5, 6, 1]


@pytest.mark.parametrize("ignore", [[], ["rows"]], ids=["closure", "shared"])
def test_result_computed_during_invalidate_all_is_not_stored(cache: Cache[Any], ignore: list[str]) -> None:
    rows = ["old"]

    @cache.memoize(ttl=60, ignore=ignore)
    def read(number: int) -> str:
        row = rows[0]
        if row == "old":
            rows[0] = "new"
            read.invalidate_all()
        return row

    assert [read(1), read(1), read(1)] == ["old", "new", "new"]


def test_methods_are_cached_per_instance_without_keeping_it_alive(cache: Cache[Any]) -> None:
    class Account:
        def __init__(self, balance: int) -> None:
            self.balance = balance

        @cache.memoize(ttl=60)
        def times(self, factor: int) -> int:
            return self.balance * factor

        @classmethod
        @cache.memoize(ttl=60)
        def name(cls, number: int) -> str:
            return f"{cls.__name__} {number}"

        @cache.memoize(ttl=60)
        @staticmethod
        def double(number: int) -> int:
            return number * 2

    one, other = Account(1), Account(2)
    assert [one.times(3), other.times(3), one.times(3)] == [3, 6, 3]
    one.balance = 5
    assert (one.times(3), one.times.invalidate(3), one.times(3), other.times(3)) == (3, True, 15, 6)
    assert [Account.name(1), one.name(1), Account.double(4), one.double(4)] == ["Account 1", "Account 1", 8, 8]
    gone = weakref.ref(one)
    del one
    gc.collect()
    assert gone() is None


def test_memoized_coroutine_function_is_awaitable(cache: Cache[Any]) -> None:
    calls = []

    @cache.memoize(ttl=60)
    async def fetch(number: int) -> int:
        await asyncio.sleep(0.01)
        calls.append(number)
        return number * 2

    async def main() -> None:
        assert await asyncio.gather(*(fetch(number % 2) for number in range(100))) == [0, 2] * 50
        assert sorted(calls) == [0, 1]
        assert await fetch.invalidate(1)
        assert (await fetch(1), await fetch.refresh(1), len(calls)) == (2, 2, 4)
        assert await fetch.invalidate_all() == 2

    assert inspect.iscoroutinefunction(fetch) or asyncio.iscoroutinefunction(fetch)
    asyncio.run(main())


def test_memoized_function_keeps_the_metadata_of_its_function(cache: Cache[Any]) -> None:
    call = counted(cache)
    assert (call.__name__, call.__doc__) == ("call", "Say which call it is.")
    assert str(inspect.signature(call)) == "(what: Any, of: int = 2, *, by: str = 'name') -> int"
    assert functools.partial(call, 1)() == 1


@pytest.mark.parametrize("function", ["def f():\n yield 1", "async def f():\n yield 1", "f = 5"])
def test_generator_or_non_function_is_rejected(cache: Cache[Any], function: str) -> None:
    names: dict[str, Any] = {}
    exec(function, names)
    with pytest.raises(TypeError, match=r"generator|memoize is for functions"):
        cache.memoize(ttl=60)(names["f"])


def test_keys_are_the_same_in_every_process_and_can_be_read(cache: Cache[Any]) -> None:
    @cache.memoize(ttl=60)
    def local(number: int) -> int:
        return number

    assert local.key_for(3) == f"{__name__}.test_keys_are_the_same_in_every_process_and_can_be_read.<locals>.local(3)"
    source = """
from distributed_consistent_cache import Cache
from textwrap import shorten
import json
cache = Cache()
print(cache.memoize(ttl=60)(shorten).key_for("x", 5))
print(cache.memoize(ttl=60, version=2)(json.detect_encoding).key_for({"b", "a"}))
"""
    keys = {subprocess.check_output([sys.executable, "-c", source], text=True) for _ in range(3)}
    assert keys == {"textwrap.shorten('x', 5)\njson.detect_encoding@2(set('a', 'b'))\n"}


class Markup(str):
    """Text that is no plain text."""


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Slotted:
    __slots__ = ("name",)


class Sub(Filter):
    """A dataclass by inheritance only: its other attributes are unknown."""


def doubled(number: int) -> int:
    return 2 * number


def test_different_arguments_have_different_keys(cache: Cache[Any]) -> None:
    @cache.memoize(ttl=60)
    def call(*given: Any, **named: Any) -> None: ...

    one, two = User(1), User(2)
    calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
        *(((given,), {}) for given in ("<b>", Markup("<b>"), Rights(8), Rights(16), Rights(0), Rights(3), 3)),
        *(((given,), {}) for given in (one.__cache_key__, two.__cache_key__, "a".upper, "b".upper, doubled, str.upper)),
        *(((given,), {}) for given in (np.datetime64(5, "ns"), np.datetime64(5, "ps"), np.timedelta64(5, "ns"), 5)),
        ((), {"a=1, b": 2}),
        ((), {"a": 1, "b": 2}),
    ]
    keys = [call.key_for(*given, **named) for given, named in calls]
    assert len(set(keys)) == len(keys), keys
    assert call.key_for(np.int64(5)) == call.key_for(5)
    assert call.key_for(np.longdouble(5)) == call.key_for(np.longdouble(5))
    for nobody_knows in (lambda: 1, Sub("Rome", (1, 2)), Slotted()):
        with pytest.raises(TypeError, match="cannot build a cache key"):
            call(nobody_knows)


def test_different_functions_do_not_share_results(cache: Cache[Any]) -> None:
    def logged(function: Any) -> Any:
        def call(*given: Any) -> Any:
            return function(*given)

        return call

    @cache.memoize(ttl=60)
    @logged
    def first(_: int) -> str:
        return "first"

    @cache.memoize(ttl=60)
    @logged
    def second(_: int) -> str:
        return "second"

    lambdas = [cache.memoize(ttl=60)(one) for one in (lambda x: x + 1, lambda x: x * 10)]
    assert (first(1), second(1)) == ("first", "second")
    assert [one(5) for one in lambdas] == [6, 50]
    namesakes = []
    for source in ("def same(): return 1", "\ndef same(): return 2"):
        names: dict[str, Any] = {"__name__": "a_module"}
        exec(compile(source, "a_module.py", "exec"), names)
        namesakes.append(cache.memoize(ttl=60)(names["same"]))
    assert [same() for same in namesakes] == [1, 2]


def test_functions_with_one_name_stay_apart_after_an_earlier_one_is_collected(cache: Cache[Any]) -> None:
    def define(source: str) -> Any:
        names: dict[str, Any] = {"__name__": "a_reloaded_module"}
        exec(compile(source, "a_reloaded_module.py", "exec"), names)
        return cache.memoize(ttl=60)(names["same"])

    earlier, first = define("def same(): return 1"), define("def same(): return 1")
    del earlier
    gc.collect()
    assert (first(), define("\ndef same(): return 2")()) == (1, 2)


def test_a_decorator_may_give_an_argument(cache: Cache[Any]) -> None:
    def inject(function: Any) -> Any:
        @functools.wraps(function)
        def call(*given: Any) -> Any:
            return function("database", *given)

        return call

    @cache.memoize(ttl=60)
    @inject
    def load(database: str, row: int) -> tuple[str, int]:
        return database, row

    assert [load(5), load(5), load(6)] == [("database", 5), ("database", 5), ("database", 6)]


def test_memoized_function_is_copied_and_pickled_like_a_function(cache: Cache[Any]) -> None:
    call = counted(cache)
    assert copy.copy(call) is copy.deepcopy({"a": call})["a"] is call
    assert cache.memoize(ttl=60)(doubled).__reduce__() == "doubled"

    class Reports:
        @cache.memoize(ttl=60)
        def report(self) -> int:
            return 1

        @cache.memoize(ttl=60)
        @classmethod
        def of_class(cls, name: str) -> str:
            return f"{cls.__name__} {name}"

    reports = Reports()
    assert reports.report == reports.report
    assert reports.report != Reports().report
    assert {reports.report, reports.report} == {reports.report}
    assert reports.report.__qualname__.endswith("Reports.report")
    assert (Reports.of_class("a"), Reports.of_class.invalidate("a"), reports.of_class("a")) == (
        "Reports a",
        True,
        "Reports a",
    )
    for wrong in (call, functools.partial(doubled, 1), Reports):
        with pytest.raises(TypeError):
            cache.memoize(ttl=60)(wrong)


def test_invalidate_all_works_in_a_namespace(cache: Cache[Any]) -> None:
    users, calls = cache.namespace("users"), []

    @users.memoize(ttl=60)
    async def load(name: str) -> int:
        calls.append(name)
        return len(calls)

    async def main() -> list[int]:
        found = [await load("ada"), await load("ada")]
        await load.invalidate_all()
        return [*found, await load("ada"), await load.refresh("ada"), await load("ada")]

    assert asyncio.run(main()) == [1, 1, 2, 3, 3]


def test_tags_may_be_made_of_the_arguments_of_a_call(cache: Cache[Any]) -> None:
    calls = []

    @cache.memoize(ttl=60, tags=lambda user, page=1: [f"user:{user}", "pages"])
    def load(user: int, page: int = 1) -> tuple[int, int]:
        calls.append((user, page))
        return user, page

    for user in (1, 2):
        load(user), load(user, 2)
    cache.clear_tag("user:1")
    assert [load(1), load(1, page=2), load(2), load(2, 2)] == [(1, 1), (1, 2), (2, 1), (2, 2)]
    assert calls == [(1, 1), (1, 2), (2, 1), (2, 2), (1, 1), (1, 2)]
    load.refresh(2)
    cache.clear_tag("user:2")
    load(2)
    assert calls[6:] == [(2, 1), (2, 1)]


def test_non_callable_key_is_rejected_at_decoration(cache: Cache[Any]) -> None:
    with pytest.raises(TypeError, match="key must be a function of the same arguments, not str"):
        cache.memoize(ttl=60, key="user")  # type: ignore[arg-type]
