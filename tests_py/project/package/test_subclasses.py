"""A cache of the user's own class is a cache: with attributes and doubles of its own, and collected as any object."""

import asyncio
import gc
import weakref
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from distributed_consistent_cache import AsyncCache, Cache, Namespace


class Counting(Cache):
    """Counts its gets."""

    gets = 0

    def get(self, key: str, default: Any = None, **others: Any) -> tuple[Any, int]:
        self.gets += 1
        return super().get(key, default, **others)


def test_subclass_works_as_a_cache(tmp_path: Path) -> None:
    with Counting(2, gossip_interval=None) as cache:
        cache.put("key", [1], 1)
        assert (cache.get("key"), cache.get("absent", 5)) == (([1], 1), (5, -1))
        assert cache.gets == 2
        cache.save(tmp_path / "cache")
    assert cache.closed
    with Counting.load(tmp_path / "cache", gossip_interval=None) as again:
        assert type(again) is Counting
        assert again.get("key") == ([1], 1)


def test_a_method_of_one_cache_can_be_replaced_in_a_test() -> None:
    with Counting(gossip_interval=None) as cache:
        with mock.patch.object(cache, "get", return_value=("double", 7)):
            assert cache.get("key") == ("double", 7)
        assert cache.get("key") == (None, -1)


def test_get_value_calls_an_overridden_or_patched_get() -> None:
    with Counting(gossip_interval=None) as counting:
        assert counting.get_value("absent", 5) == 5
        assert counting.gets == 1

    with Cache(1, gossip_interval=None) as cache:
        cache.put("key", "stored")
        for patched in (cache, Cache):
            with mock.patch.object(patched, "get", return_value=("double", 7)) as get:
                assert cache.get_value("key") == "double"
            get.assert_called_once_with("key", None)
            assert cache.get_value(key="key", default=5) == "stored"


def test_collection_during_the_creation_of_a_cache_does_not_crash() -> None:
    thresholds, kept = gc.get_threshold(), []
    try:
        for allocations in range(1, 40):
            gc.set_threshold(allocations)
            for _ in range(10):
                # With no free dict left, the instance's own is an allocation that counts.
                kept.append([{} for _ in range(90)])
                assert len(Cache(1, gossip_interval=None)) == 0
    finally:
        gc.set_threshold(*thresholds)


def test_attributes_of_a_subclass_are_collected_with_the_cache() -> None:
    class Held:
        pass

    held = Held()
    gone = weakref.ref(held)
    cache = Counting(gossip_interval=None)
    cache.itself = cache  # type: ignore[attr-defined]
    cache.held = held  # type: ignore[attr-defined]
    del cache, held
    gc.collect()
    assert gone() is None


class Prefixing(Cache):
    """Keeps its keys apart from those of other caches."""

    def get(self, key, *args, **kwargs):
        return super().get(f"tenant:{key}", *args, **kwargs)

    def put(self, key, *args, **kwargs):
        return super().put(f"tenant:{key}", *args, **kwargs)

    def remove(self, key, *args, **kwargs):
        return super().remove(f"tenant:{key}", *args, **kwargs)


COMPOUND_CALLS = {
    "add": lambda cache: cache.add("key", 1),
    "replace": lambda cache: cache.replace("key", 1),
    "incr": lambda cache: cache.incr("key"),
    "pop": lambda cache: cache.pop("key"),
    "get_and_touch": lambda cache: cache.get_and_touch("key", 60),
    "get_or_compute": lambda cache: cache.get_or_compute("key", int, ttl=60),
    "get_or_compute_many": lambda cache: cache.get_or_compute_many(["key"], dict.fromkeys, ttl=60),
    "set": lambda cache: cache.set("key", 1, tags=["tag"]),
    "clear_tag": lambda cache: cache.clear_tag("tag"),
    "lock": lambda cache: cache.lock("key", 60),
}


def test_short_forms_call_the_overrides() -> None:
    with Prefixing(nodes=1) as cache:
        assert cache.set("key", 1)
        assert (list(cache), cache.get_value("key"), cache.mapping()["key"]) == (["tenant:key"], 1, 1)
        assert cache.delete("key")
        assert list(cache) == []


@pytest.mark.parametrize("name", COMPOUND_CALLS)
def test_compound_call_that_would_bypass_an_override_raises(name: str) -> None:
    with Prefixing(nodes=1) as cache:
        with pytest.raises(TypeError, match=rf"Prefixing overrides \w+\(\), which {name}\(\) does not call"):
            COMPOUND_CALLS[name](cache)
        assert list(cache) == []


@pytest.mark.parametrize("name", COMPOUND_CALLS)
def test_awaited_call_that_would_bypass_an_override_raises(name: str) -> None:
    class Own(AsyncCache):
        async def get(self, key): ...
        async def put(self, key, value): ...

    async def main() -> None:
        with pytest.raises(TypeError, match=rf"which {name}\(\) does not call"):
            await COMPOUND_CALLS[name](Own(Cache(nodes=1)))

    asyncio.run(main())


def test_awaited_hit_that_would_bypass_an_override_raises() -> None:
    class Own(AsyncCache):
        async def get(self, key): ...

    with Cache(nodes=1) as cache:
        cache.set("key", "another tenant's")
        with pytest.raises(TypeError, match=r"overrides get\(\)"):
            asyncio.run(Own(cache).get_or_compute("key", int, ttl=60))


@pytest.mark.parametrize("method", ["get", "get_value", "put", "set", "delete", "incr", "touch", "__contains__"])
@pytest.mark.parametrize(
    "call",
    [
        lambda cache: cache.memoize(ttl=60),
        lambda cache: cache.namespace("a"),
        lambda cache: Namespace(cache, "a"),
        AsyncCache,
    ],
    ids=["memoize", "namespace", "Namespace", "AsyncCache"],
)
def test_what_would_bypass_any_override_raises(method: str, call: Any) -> None:
    mixin = type("Mixin", (), {method: lambda *_: None})
    with type("Own", (mixin, Cache), {})(nodes=1) as cache, pytest.raises(TypeError, match=f"Own overrides {method}"):
        call(cache)


def test_guarded_set_does_not_bypass_an_overridden_put() -> None:
    with Prefixing(nodes=1, guard_sets=True) as cache, pytest.raises(TypeError, match=r"overrides put\(\)"):
        cache.set("key", 1)


def test_subclass_that_overrides_a_compound_call_too_can_use_it() -> None:
    class Own(Prefixing):
        def incr(self, key):
            return super().incr(f"tenant:{key}")

    with Own(nodes=1) as cache:
        assert (cache.incr("count"), cache.get_value("count")) == (1, 1)


def test_subclass_without_an_override_of_a_call_on_keys_has_every_feature() -> None:
    class Own(Cache):
        def stats(self): ...

    with Own(nodes=1) as cache:
        assert cache.namespace("a").memoize(ttl=60)(lambda: 1)() == 1
        assert asyncio.run(AsyncCache(cache).incr("count")) == 1


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("set", lambda cache: cache.add("key", 1)),
        ("get_value", lambda cache: cache.get_or_compute("key", int, ttl=60)),
        ("delete", lambda cache: cache.pop("key")),
    ],
)
def test_a_compound_call_does_not_bypass_an_everyday_method(name, call):
    subclass = type("Prefixing", (Cache,), {name: lambda *_: None, "__module__": __name__})

    with subclass() as cache, pytest.raises(TypeError, match=f"overrides {name}"):
        call(cache)
