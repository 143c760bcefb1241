"""A closed cache raises `ClosedError`. No cache can be pickled or copied, and its attributes are read-only."""

import copy
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError, ClosedError
from support.fixture_types import MakeCache

CALLS: dict[str, Callable[[Cache], Any]] = {
    "put": lambda cache: cache.put("key", 1),
    "get": lambda cache: cache.get("key"),
    "get of a miss": lambda cache: cache.get("missing", "default"),
    "remove": lambda cache: cache.remove("key"),
    "put_many": lambda cache: cache.put_many({"key": 1}),
    "put_many of nothing": lambda cache: cache.put_many({}),
    "get_many": lambda cache: cache.get_many(["key"]),
    "get_many of nothing": lambda cache: cache.get_many([]),
    "remove_many": lambda cache: cache.remove_many(["key"]),
    "remove_many of nothing": lambda cache: cache.remove_many([]),
    "clear": lambda cache: cache.clear(),
    "in": lambda cache: "key" in cache,
    "len": len,
    "iter": iter,
    "save": lambda cache: cache.save("/nowhere/file"),
    "restore": lambda cache: cache.restore("/nowhere/file"),
    "with": lambda cache: cache.__enter__(),
    "touch": lambda cache: cache.touch("key", 1),
    "ttl": lambda cache: cache.ttl("key"),
    "explain": lambda cache: cache.explain("key"),
    "stats": lambda cache: cache.stats(),
    "gauges": lambda cache: cache.gauges(),
    "metrics": lambda cache: cache.metrics(),
    "sync": lambda cache: cache.sync(),
    "serve": lambda cache: cache.serve(),
    "on_event": lambda cache: cache.on_event(print),
}


@pytest.fixture
def filled(cache: Cache) -> Cache:
    cache.put("key", 1, 1)
    return cache


@pytest.mark.parametrize("name", CALLS)
def test_every_call_after_closing_raises_closed_error(name: str, filled: Cache) -> None:
    filled.close()
    with pytest.raises(ClosedError, match=r"^the cache is closed; nothing was done") as raised:
        CALLS[name](filled)
    assert isinstance(raised.value, CacheError)


def test_closed_cache_still_reports_its_state(filled: Cache) -> None:
    keys = iter(filled)
    assert filled.closed is False
    filled.close()
    assert filled.closed is True
    filled.close()
    assert filled.closed is True
    assert repr(filled).startswith("<Cache: ")
    assert repr(filled).endswith(", closed>")
    # An iteration that has begun has nothing left to look at.
    with pytest.raises(ClosedError):
        list(keys)


def test_a_with_block_closes_the_cache(filled: Cache) -> None:
    with filled as cache:
        assert isinstance(cache, Cache)
        assert cache.get("key") == (1, 1)
    assert cache.closed
    with pytest.raises(ClosedError), cache:
        pass


def test_an_error_in_a_with_block_propagates_and_closes_the_cache(filled: Cache) -> None:
    with pytest.raises(ZeroDivisionError), filled:
        raise ZeroDivisionError
    assert filled.closed


def test_a_cache_may_be_closed_within_its_block(filled: Cache) -> None:
    with filled:
        filled.close()
    assert filled.closed


@pytest.mark.parametrize("attempt", [pickle.dumps, copy.copy, copy.deepcopy], ids=lambda attempt: attempt.__name__)
@pytest.mark.parametrize("what", ["cache", "in a list"])
def test_a_cache_cannot_be_pickled_or_copied(attempt: Callable[[Any], Any], what: str, filled: Cache) -> None:
    if what == "in a list" and attempt is copy.copy:
        return
    with pytest.raises(TypeError, match="a Cache cannot be pickled"):
        attempt({"cache": filled, "in a list": [filled]}[what])
    assert filled.get("key") == (1, 1)


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_no_protocol_pickles_a_cache(protocol: int, cache: Cache) -> None:
    with pytest.raises(TypeError, match="a Cache cannot be pickled"):
        pickle.dumps(cache, protocol)


def test_cache_is_truthy_and_compared_by_identity(make_cache: MakeCache) -> None:
    cache, other = make_cache(), make_cache()
    assert cache == cache
    assert cache != other
    assert len({cache, other, cache}) == 2


def test_cache_attributes_are_read_only(cache: Cache) -> None:
    for name in ("closed", "unknown"):
        with pytest.raises(AttributeError):
            setattr(cache, name, 1)
