"""The native key builder and the Python one build the same keys, and a hot call returns the result of that key."""

import asyncio
import copy
import datetime
import enum
import inspect
import pickle
import sys
import weakref
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache

CACHE = Cache(nodes=1, gossip_interval=None)
SENTINEL = object()


def teardown_module():
    CACHE.close()


class Color(enum.Enum):
    RED = 1


@dataclass
class Point:
    x: int


class Text(str):
    __slots__ = ()


def positional(a, b=2024, c="é'"): ...
def mixed(a, /, b=None, *, c, d=(1, 2.5)): ...
def starred(a=SENTINEL, *rest, c=Color.RED, **others): ...
def only_first(a=1, /, **others): ...
def mutable_default(a, b=[], c=datetime.timedelta(1)): ...  # noqa: B006
def method(self, a=0, **others): ...
def no_parameters(): ...


MEMOIZED = [
    CACHE.memoize(function, ignore=ignore, version=ignore)
    for function, ignores in {
        positional: [(), ("a",), ("b",)],
        mixed: [(), ("c",)],
        starred: [(), ("d",), ("a", "c")],
        only_first: [()],
        mutable_default: [()],
        method: [(), ("self",)],
        no_parameters: [()],
    }.items()
    for ignore in ignores
]

ATOMS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.sampled_from([0, 9, 10, -1, 2**63 - 1, -(2**63), 2**63]),
    st.floats(),
    st.text(),
    st.text("ab'\"\\ é中\n\ud800"),
    st.integers(60, 260).map(lambda length: "é" * length),
    st.integers(190, 205).map(lambda length: "x" * length),
    st.binary(),
    st.sampled_from([Color.RED, Point(1), Text("a"), SENTINEL, {"k": 1}, frozenset({1}), 1j]),
)
VALUES = st.recursive(ATOMS, lambda inner: st.lists(inner, max_size=3) | st.lists(inner, max_size=3).map(tuple))
NAMES = st.sampled_from(["a", "b", "c", "d", "z", "self", "rest", "é", "two words", "1st", ""])


def key_or_error(build_key, args, kwargs):
    try:
        return build_key(tuple(args), kwargs)
    except TypeError as error:
        return repr(error)


@settings(max_examples=250, deadline=None)
@given(st.lists(VALUES, max_size=4), st.dictionaries(NAMES, VALUES, max_size=3))
def test_native_key_equals_the_python_key(args, kwargs):
    for memoized in MEMOIZED:
        native = key_or_error(memoized._native_text, args, kwargs)
        if native is not None:
            assert native == key_or_error(memoized._key_builder.text, args, kwargs)


def test_each_character_has_the_same_key_text_as_in_python():
    memoized = MEMOIZED[0]
    opening = len(memoized._key_builder.prefix)
    for character in map(chr, [*range(0x10000), 0x1F600, sys.maxunicode]):
        assert memoized._native_text((character,), {})[opening:].startswith(f"{character!r}, ")


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        (("user:1",), {}),
        ((1,), {}),
        (("user:1", 2025), {}),
        ((), {"a": "user:1"}),
        (("Zoë",), {"c": None}),
        ((1.5, (1, "a", [b"x"])), {}),
        ((Point(1),), {}),
        (("x" * 300,), {}),
    ],
)
def test_usual_calls_hit_without_python_code(args, kwargs):
    @Cache(nodes=1).memoize(ttl=60, stale=5, tags=["t"])
    def function(a, b=2024, *, c=True):
        return "result"

    assert [function(*args, **kwargs) for _ in range(6)] == ["result"] * 6
    assert (function._hits, function.cache_info()) == (5, (5, 1))


def test_hot_calls_with_equal_arguments_of_other_types_have_their_own_results():
    @Cache(nodes=1).memoize(ttl=60)
    def shown(*args, **kwargs):
        return repr((args, kwargs))

    # Python gives several of these the same hash.
    atoms = [0, 0.0, -0.0, False, 1, 1.0, True, -1, -2, 2**61, "1", "a", None, 2**70, 2**70 + 2**61 - 1]
    calls = [((atom,), {}) for atom in atoms] + [((), {"a": atom}) for atom in atoms] + [(("a", 1), {}), ((), {})]
    for _ in range(12):
        for args, kwargs in calls:
            assert shown(*args, **kwargs) == repr((args, kwargs))
    assert shown.cache_info().misses == len(calls)


def test_key_of_an_instance_changes_when_its_class_gets_a_cache_key():
    cache = Cache(nodes=1)

    class Service:
        @cache.memoize(ttl=60)
        def name(self):
            return id(self)

    first, second = Service(), Service()
    for _ in range(4):
        assert (first.name(), second.name()) == (id(first), id(second))
    assert Service.name._hits == 6
    Service.__cache_key__ = lambda _: "shared"
    assert first.name() == second.name() == id(first)


@dataclass
class Shop:
    city: str

    @CACHE.memoize(ttl=60)
    def price(self, item):
        """The price of an item."""
        return self.city, item

    @CACHE.memoize(ttl=60)
    async def stock(self, item):
        return self.city, item


def test_bound_method_looks_like_a_method_and_can_be_copied():
    shop = Shop("Oslo")
    bound = shop.price
    assert (bound.__name__, bound.__qualname__, bound.__module__) == ("price", "Shop.price", __name__)
    assert (bound.__doc__, list(inspect.signature(bound).parameters)) == ("The price of an item.", ["item"])
    for same in (copy.copy(bound), pickle.loads(pickle.dumps(bound)), weakref.WeakMethod(bound)()):
        assert same("tea") == ("Oslo", "tea")
    assert not inspect.iscoroutinefunction(bound)
    assert inspect.iscoroutinefunction(shop.stock)


def test_coroutine_sees_an_invalidation_between_its_call_and_its_await():
    rows = iter(["old", "new"])

    @Cache(nodes=1).memoize(ttl=60)
    async def load(number):
        return next(rows)

    async def main():
        assert [await load(1) for _ in range(4)] == ["old"] * 4
        pending = load(1)
        await load.invalidate(1)
        return await asyncio.create_task(pending)

    assert asyncio.run(main()) == "new"
