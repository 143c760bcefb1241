"""`put` stores a value with a timestamp, `get` returns both, and `remove` deletes them. This is the same on servers."""

from .deployments import MISS


def test_get_returns_the_value_and_its_timestamp_or_a_miss(cache):
    assert cache.get("key") == (None, -1)

    assert cache.put("key", "value", 7)
    assert cache.get("key") == ("value", 7)

    assert cache.remove("key", 8)
    assert cache.get("key") == (None, -1)


def test_remove_deletes_only_its_key_and_says_whether_it_was_there(cache):
    cache.put("kept", "value", 1)
    cache.put("removed", "value", 1)

    assert cache.remove("removed", 2)
    assert not cache.remove("absent", 2)

    assert cache.get("removed") == MISS
    assert cache.get("kept") == ("value", 1)
