"""A cache of the user's own class is a cache: with attributes and doubles of its own, and collected as any object."""

import gc
import weakref
from pathlib import Path
from typing import Any
from unittest import mock

from distributed_consistent_cache import Cache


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
