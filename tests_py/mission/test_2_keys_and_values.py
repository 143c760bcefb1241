"""A key is a string, and a value is any picklable object.

Servers on a network also need `signing_key` or `unsigned=True`, because a pickle can run code.
"""

import collections
import dataclasses
import datetime
import decimal
import threading

import pytest

from distributed_consistent_cache import SerializationError


@dataclasses.dataclass
class User:
    name: str
    friends: list


VALUES = [
    None,
    True,
    2**100,
    0.1,
    "Grüße, 世界",
    b"\x00\xff",
    (1, [2, {3: {4}}]),
    datetime.datetime(2024, 2, 29, tzinfo=datetime.UTC),
    decimal.Decimal("19.99"),
    collections.Counter("hello"),
    User("Ada", [User("Grace", [])]),
    User,
    len,
]


def test_keys_are_strings(cache):
    keys = ["user:1", "User:1", "with a space", "Grüße, 世界"]
    for key in keys:
        cache.put(key, key, 1)
    assert [cache.get(key) for key in keys] == [(key, 1) for key in keys]

    for other in (1, b"user:1", ("user", 1), None):
        with pytest.raises(TypeError, match="key must be str"):
            cache.put(other, "value", 1)


def test_values_come_back_equal_and_of_the_same_type(cache):
    for timestamp, value in enumerate(VALUES):
        cache.put("key", value, timestamp)

        assert cache.get("key") == (value, timestamp)
        assert type(cache.get("key")[0]) is type(value)


def test_value_may_refer_to_itself(cache):
    user = User("Ada", [])
    user.friends.append(user)
    cache.put("key", user, 1)

    found, _ = cache.get("key")
    assert found.friends[0] is found


def test_cache_keeps_its_own_copy(cache):
    value = [1]
    cache.put("key", value, 1)

    value.append(2)
    cache.get("key")[0].append(3)

    assert cache.get("key") == ([1], 1)


def test_unpicklable_value_raises_and_leaves_the_old_one(cache):
    cache.put("key", "old", 1)

    with pytest.raises(SerializationError):
        cache.put("key", threading.Lock(), 2)

    assert cache.get("key") == ("old", 1)
