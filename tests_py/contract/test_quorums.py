"""While all replicas are reachable, quorums do not affect results."""

from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.fixture_types import MakeCache

QUORUMS: list[Any] = ["one", "majority", "all", 1, 2, 3]


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache:
    return make_cache(replicas=3)


@pytest.mark.parametrize("written", QUORUMS)
def test_write_with_any_quorum_is_readable_with_any_quorum(written: Any, cache: Cache) -> None:
    assert cache.put("key", "new", 2, write_quorum=written)
    assert cache.put_many({"many": "new", "gone": "old"}, 2, write_quorum=written) == []
    assert cache.remove("gone", 3, write_quorum=written)
    for read in QUORUMS:
        assert cache.get("key", read_quorum=read) == ("new", 2)
        assert cache.get_many(["key", "many", "gone"], read_quorum=read) == {"key": ("new", 2), "many": ("new", 2)}


def test_an_older_write_is_refused_whatever_the_quorum(cache: Cache) -> None:
    cache.put("key", "new", 2)
    for quorum in QUORUMS:
        assert cache.put("key", "old", 1, write_quorum=quorum) is False


def test_a_miss_is_a_miss_for_every_quorum(cache: Cache) -> None:
    for quorum in QUORUMS:
        assert cache.get("absent", read_quorum=quorum) == (None, -1)


@pytest.mark.parametrize("quorum", QUORUMS)
def test_a_quorum_is_a_word_or_a_number(quorum: Any, make_cache: MakeCache) -> None:
    cache = make_cache(replicas=3, write_quorum=quorum, read_quorum=quorum)
    cache.put("key", 1, 1)
    cache.sync()
    assert cache.get("key") == (1, 1)
    assert cache.put("key", 2, 2, write_quorum=quorum) is True
    assert cache.get("key", read_quorum=quorum)[1] in (1, 2)
