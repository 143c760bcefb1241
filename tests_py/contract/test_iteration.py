"""Iteration gives every key that lives throughout, once, while others write, remove and iterate."""

import threading

import pytest

from distributed_consistent_cache import (
    Cache,
    ClosedError,
)


def test_iteration_yields_each_unchanged_key_once_and_ends(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, 1) for number in range(3000))
    keys = iter(cache)
    first = next(keys)
    for number in range(0, 3000, 3):
        cache.remove(f"key {number}", 2)
        cache.put(f"new {number}", number, 1)
    rest = list(keys)
    staying = {f"key {number}" for number in range(3000) if number % 3}
    assert len({first, *rest}) == 1 + len(rest)
    assert staying <= {first, *rest} <= {*(f"key {number}" for number in range(3000)), *cache}
    assert list(keys) == []
    assert next(keys, None) is None


def test_each_key_can_be_removed_while_they_are_iterated_over(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, 1) for number in range(3000))
    assert sum(cache.remove(key, 2) for key in cache) == 3000
    assert list(cache) == []


def test_popitem_drains_a_cache_that_is_refilled_meanwhile(cache: Cache) -> None:
    mapping = cache.mapping()
    mapping.update(a=1, b=2)
    popped = [mapping.popitem()]
    mapping["c"] = 3
    popped += [mapping.popitem(), mapping.popitem()]

    assert dict(popped) == {"a": 1, "b": 2, "c": 3}
    with pytest.raises(KeyError):
        mapping.popitem()


def test_keys_come_back_as_they_were_put(cache: Cache) -> None:
    keys = ["", "a", "é", "\U0001f980", "\0", "k" * 65536, "e\u0301", "line\nbreak"]
    cache.put_many(dict.fromkeys(keys))
    assert sorted(cache) == sorted(keys)
    assert sorted(cache.get_many(keys)) == sorted(keys)


def test_iteration_raises_when_the_cache_is_closed(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, 1) for number in range(20_000))
    keys = iter(cache)
    next(keys)
    cache.close()
    with pytest.raises(ClosedError):
        list(keys)


def test_two_threads_share_one_iteration(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, 1) for number in range(20_000))
    keys, found = iter(cache), []
    threads = [threading.Thread(target=lambda: found.append(list(keys))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(key for some in found for key in some) == sorted(f"key {number}" for number in range(20_000))


def test_len_and_iteration_leave_out_what_a_tag_has_invalidated(cache: Cache) -> None:
    users = cache.namespace("users")
    for number in range(300):
        cache.set(f"offer {number}", number, tags=["offers", f"group {number % 3}"])
    users.set("cleared", 1, tags=["group 0"])
    users.set("kept", 1, tags=["group 1"])
    cache.set("plain", 1)
    assert len(cache) == len(list(cache)) == 303

    cache.clear_tag("group 0")
    kept = {"plain", *(f"offer {number}" for number in range(300) if number % 3)}
    assert len(cache) == len(cache.mapping()) == len(kept) + 1
    assert {key for key in cache if not key.startswith("users:")} == kept
    assert (list(users), len(users)) == (["kept"], 1)


def test_len_and_iteration_leave_out_a_result_whose_input_has_changed(cache: Cache) -> None:
    def total() -> int:
        return cache.get_or_compute("price", lambda: 5, ttl=600) + 1

    assert cache.get_or_compute("total", total, ttl=600) == 6
    assert sorted(cache) == ["price", "total"]

    cache.remove("price")
    assert (len(cache), list(cache)) == (0, [])
