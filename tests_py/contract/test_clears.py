"""Clearing a cache, a namespace or a tag invalidates all its entries at once."""

import asyncio
import os
import random
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache

MakeCache = Callable[..., Cache[Any]]

# LATE_FILLS=10000 takes minutes.
LATE_FILLS = int(os.environ.get("LATE_FILLS", "100"))


def test_cleared_cache_behaves_like_a_new_one(cache: Cache[Any]) -> None:
    cache.put_many((f"key {number}", number, 10 + number) for number in range(500))
    cache.remove("key 7", 10**6)
    assert cache.clear() == (None if cache.stats().fleet is not None else 499)
    assert (len(cache), list(cache), cache.get("key 3"), "key 3" in cache) == (0, [], (None, -1), False)
    # Nothing is remembered of what was there.
    assert cache.put("key 3", "first", 1) is True
    assert cache.put("key 7", "first", 1) is True
    assert cache.add("key 8", "first") is True
    assert cache.get("key 3") == ("first", 1)
    for _ in range(3):
        cache.clear()
        assert cache.put("key 3", "first", 1) is True
    assert sorted(cache) == ["key 3"]
    assert cache.sync().converged


@pytest.mark.timing
def test_put_without_a_timestamp_succeeds_during_concurrent_clears(cache: Cache[Any], run_threads: Any) -> None:
    ended = threading.Event()

    def work(number: int) -> bool:
        if number:
            return all(cache.put(f"{number} {at}", at) for at in range(300))
        while not ended.is_set():
            cache.clear()
            time.sleep(0.001)
        return True

    timer = threading.Timer(0.5, ended.set)
    timer.start()
    assert all(run_threads(5, work))
    cache.clear()
    assert len(cache) == 0


def test_a_late_fill_loses_to_a_clear(cache: Cache[Any]) -> None:
    def read() -> str:
        cache.clear()
        return "read before"

    assert cache.get_or_compute("row", read, ttl=60) == "read before"
    assert cache.get("row") == (None, -1)
    assert cache.get_or_compute("row", lambda: "read after", ttl=60) == "read after"
    assert cache.get("row")[0] == "read after"


def test_a_clear_applies_to_a_client_that_connects_later(cache: Cache[Any], reopen: MakeCache) -> None:
    cache.put("old", 1, 5)
    cache.clear()
    cache.put("new", 2, 1)
    again = reopen(cache)
    assert list(again) == ["new"]
    assert again.put("old", 3, 1) is True


def test_a_namespace_has_its_own_keys_and_methods(cache: Cache[Any]) -> None:
    users, rows = cache.namespace("users"), cache.namespace("rows")
    assert users.put("ada", 1, timestamp=5)
    assert (users.get("ada"), rows.get("ada"), cache.get("ada")) == ((1, 5), (None, -1), (None, -1))
    assert not users.put("ada", 0, timestamp=4)
    assert users.put_many({"bob": 2, "cyd": 3}) == []
    assert users.put_many([("ada", 0, 4), ("dan", 4, 4)]) == ["ada"]
    assert {key: hit[0] for key, hit in users.get_many(["ada", "bob", "eve"]).items()} == {"ada": 1, "bob": 2}
    assert (sorted(users), len(users), "bob" in users, "bob" in rows, bool(rows)) == (
        *(["ada", "bob", "cyd", "dan"], 4),
        *(True, False, True),
    )
    assert (users.incr("visits"), users.incr("visits", 2), rows.incr("visits")) == (1, 3, 1)
    assert (users.add("bob", 0), users.replace("bob", 7), users.pop("bob")[0]) == (False, True, 7)
    assert users.touch("cyd", 60)
    assert 0 < (users.ttl("cyd") or 0) <= 60
    assert users.get_or_compute("total", lambda: 12, ttl=60) == 12
    assert users.remove_many(["cyd", "dan"]) == 2
    assert users.remove("ada")
    assert sorted(users) == ["total", "visits"]
    entries = users.mapping(ttl=60)
    entries["zoe"] = 9
    assert dict(entries) == {"total": 12, "visits": 3, "zoe": 9}
    for wrong in (5, b"ada", None):
        with pytest.raises(TypeError):
            users.get(wrong)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="name must be a str"):
        cache.namespace(5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="needs a name"):
        cache.namespace("")


def test_a_clear_of_a_namespace_is_one_write_and_leaves_all_else(cache: Cache[Any], reopen: MakeCache) -> None:
    users, inner = cache.namespace("users"), cache.namespace("users").namespace("inner")
    users.put_many((f"user {number}", number, 7) for number in range(100))
    inner.put("key", "value")
    cache.put("other", 1)

    def read() -> str:
        users.clear()
        return "read before"

    puts = cache.stats().puts
    assert users.get_or_compute("row", read, ttl=60) == "read before"
    assert cache.stats().puts <= puts + 3
    assert (len(users), users.get("row"), users.get("user 3"), inner.get("key")) == (0, *[(None, -1)] * 3)
    assert users.put("user 3", "first", 1), "whatever its timestamp"
    assert cache.get("other")[0] == 1
    # It is the same for everybody.
    again = reopen(cache).namespace("users")
    assert again.get("user 3") == ("first", 1)


def test_a_function_is_memoized_in_a_namespace(cache: Cache[Any]) -> None:
    users, calls = cache.namespace("users"), []

    @users.memoize(ttl=60)
    def load(name: str) -> int:
        calls.append(name)
        return len(calls)

    assert [load("ada"), load("ada"), load("bob")] == [1, 1, 2]
    users.clear()
    assert load("ada") == 3
    inner = users.namespace("inner").memoize(ttl=60)(lambda name: f"{name} of inner")
    assert [inner("ada"), inner("ada")] == ["ada of inner"] * 2
    assert inner.cache_info().hits == 1
    assert load.invalidate("ada")
    assert (load("ada"), load.refresh("ada"), load("ada")) == (4, 5, 5)
    load.invalidate_all()
    assert load("ada") == 6


@pytest.mark.parametrize("timestamp", [None, 7])
def test_conditional_write_fails_if_its_read_preceded_a_clear(cache: Cache[Any], timestamp: int | None) -> None:
    cache.put("visits", 100, timestamp)
    _, seen = cache.get("visits")
    cache.clear()
    assert not cache.compare_and_put("visits", 101, seen)
    assert not asyncio.run(AsyncCache(cache).compare_and_put("visits", 101, seen))
    assert cache.get("visits") == (None, -1)
    assert cache.put("visits", 1, timestamp)
    assert cache.incr("visits") == 2


def test_clear_tag_invalidates_tagged_values(cache: Cache[Any], reopen: MakeCache) -> None:
    def computed(key: str, *tags: str) -> Any:
        return cache.get_or_compute(key, lambda: next(numbers), ttl=60, tags=tags)

    numbers = iter(range(1000))
    before = [computed("a", "products"), computed("b", "products", "news"), computed("c", "news"), computed("d")]
    assert [
        computed("a", "products"),
        computed("b", "products", "news"),
        computed("c", "news"),
        computed("d"),
    ] == before
    assert [cache.get(key)[0] for key in "abcd"] == before
    cache.clear_tag("products")
    # This holds for every client and every method.
    assert [cache.get(key)[0] for key in "abcd"] == [None, None, *before[2:]]
    assert sorted(cache.get_many(list("abcd"))) == ["c", "d"]
    assert [key in cache for key in "abcd"] == [False, False, True, True]
    assert cache.add("a", "added"), "there is no value"
    assert computed("b", "products", "news") == 4
    again = reopen(cache)
    assert [again.get(key)[0] for key in "abcd"] == ["added", 4, *before[2:]]
    again.clear_tag("news")
    assert [again.get(key)[0] for key in "abcd"] == ["added", None, None, before[3]]


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.parametrize(("verb", "arguments"), [("ttl", ()), ("touch", (60,))], ids=["ttl", "touch"])
def test_value_with_a_cleared_tag_has_no_ttl(
    cache: Cache[Any], verb: str, arguments: tuple[int, ...], *, is_awaited: bool
) -> None:
    def ask(key: str) -> object:
        if is_awaited:
            return asyncio.run(getattr(AsyncCache(cache), verb)(key, *arguments))
        return getattr(cache, verb)(key, *arguments)

    for tag in ("products", "news"):
        cache.get_or_compute(tag, lambda: "value", ttl=60, tags=[tag])
        assert ask(tag)
        assert cache.get(tag)[0] == "value"
    cache.clear_tag("products")
    assert ask("products") == ask("never there")
    assert ask("news")


def test_fill_loses_to_a_clear_of_its_tag(cache: Cache[Any]) -> None:
    def read() -> str:
        cache.clear_tag("products")
        return "read before"

    assert cache.get_or_compute("row", read, ttl=60, tags=["products"]) == "read before"
    assert cache.get("row") == (None, -1)
    assert cache.get_or_compute("row", lambda: "read after", ttl=60, tags=["products"]) == "read after"


def test_memoized_functions_have_tags(cache: Cache[Any]) -> None:
    calls = []

    @cache.memoize(ttl=60, tags=["products"])
    def price(product: str) -> int:
        calls.append(product)
        return len(calls)

    assert [price("a"), price("a"), price("b")] == [1, 1, 2]
    cache.clear_tag("products")
    assert [price("a"), price("b"), price("a")] == [3, 4, 3]
    assert price.refresh("a") == 5
    cache.clear_tag("products")
    assert price("a") == 6


@pytest.mark.parametrize("tags", ["products", [5], 5])
def test_invalid_tags_are_rejected(tags: Any, cache: Cache[Any]) -> None:
    with pytest.raises(TypeError):
        cache.get_or_compute("key", lambda: 1, ttl=60, tags=tags)
    assert "key" not in cache


@pytest.mark.parametrize(
    "arguments", [{"signing_key": b"a secret of 16 bytes"}, {"compression": "zstd"}, {"decode": "plain"}]
)
def test_tags_work_with_every_value_encoding(arguments: dict[str, Any], make_cache: MakeCache) -> None:
    cache = make_cache(**arguments)
    for value in (7, "text" * 1000, {"a": [1, 2]}):
        assert cache.get_or_compute("key", lambda value=value: value, ttl=60, tags=["tag"]) == value
        assert cache.get("key")[0] == value
        cache.clear_tag("tag")
        assert cache.get("key") == (None, -1)


def test_late_fill_loses_to_every_kind_of_clear(cache: Cache[Any]) -> None:
    rows, users = {"row": 0}, cache.namespace("users")
    clears: list[Callable[[], object]] = [cache.clear, users.clear, lambda: cache.clear_tag("rows")]

    def read() -> int:
        row = rows["row"]
        time.sleep(random.random() / 2_000)
        return row

    for number in range(1, LATE_FILLS):
        reader = threading.Thread(target=lambda: users.get_or_compute("row", read, ttl=60, tags=["rows"]))
        reader.start()
        time.sleep(random.random() / 2_000)
        rows["row"] = number
        clears[number % 3]()
        reader.join()
        value, timestamp = users.get("row")
        assert timestamp < 0 or value == number


def test_user_keys_do_not_collide_with_internal_keys(cache: Cache[Any]) -> None:
    cache.put("tag python", "an article")
    cache.put("namespace users", "another")
    cache.clear_tag("python")
    users = cache.namespace("users")
    users.put("ada", 1)
    users.clear()
    assert (cache.get("tag python")[0], cache.get("namespace users")[0]) == ("an article", "another")


@pytest.mark.parametrize("tag", [["products"], 3, None])
def test_invalid_tag_name_is_rejected(cache: Cache[Any], tag: Any) -> None:
    with pytest.raises(TypeError, match="tag must be a str"):
        cache.clear_tag(tag)
    with pytest.raises(TypeError, match="tags is"):
        cache.get_or_compute("key", lambda: 1, ttl=60, tags=tag if tag != ["products"] else "products")


def test_namespaces_and_tags_work_after_a_signing_key_is_dropped(make_cache: MakeCache, reopen: MakeCache) -> None:
    before = make_cache(signing_key=b"old" * 6)
    before.namespace("users").get_or_compute("ada", lambda: 1, ttl=60, tags=["people"])
    users = reopen(before, signing_key=b"new" * 6).namespace("users")
    assert users.get_or_compute("ada", lambda: 2, ttl=60, tags=["people"]) == 2
    assert users.get("ada")[0] == 2
    users.clear_tag("people")
    assert dict(users.mapping()) == {}


@pytest.mark.parametrize("verb", ["get_many", "put_many", "remove_many"])
def test_namespace_rejects_a_str_as_an_iterable_of_keys(cache: Cache[Any], verb: str) -> None:
    users = cache.namespace("users")
    users.put("a", 1)
    with pytest.raises(TypeError):
        getattr(users, verb)("abc")
    assert "a" in users
