"""Of conflicting writes, the one with the highest timestamp wins.

This is the same on servers. Of two writes with equal timestamps, a remove wins, and otherwise the same put everywhere.
"""

import itertools

from .deployments import MISS


def test_last_write_wins_in_any_order_of_arrival(cache):
    for order in itertools.permutations([1, 2, 3]):
        key = f"key:{order}"
        for position, timestamp in enumerate(order):
            is_newest = timestamp == max(order[: position + 1])
            assert cache.put(key, f"version {timestamp}", timestamp) == is_newest

        assert cache.get(key) == ("version 3", 3)


def test_remove_takes_part_in_that_order(cache):
    cache.put("key", "value", 5)

    assert not cache.remove("key", 4)
    assert cache.get("key") == ("value", 5)

    assert cache.remove("key", 6)
    assert not cache.put("key", "late", 5)
    assert cache.get("key") == MISS

    assert cache.put("key", "new", 7)
    assert cache.get("key") == ("new", 7)


def test_remove_that_arrives_first_rejects_the_older_put(cache):
    cache.remove("key", 2)

    assert not cache.put("key", "late", 1)
    assert cache.get("key") == MISS


def test_the_later_put_wins_a_tie(cache):
    for key, values in {"one": "ab", "other": "ba"}.items():
        for value in values:
            cache.put(key, value, 1)

    assert (cache.get("one"), cache.get("other")) == (("b", 1), ("a", 1))
