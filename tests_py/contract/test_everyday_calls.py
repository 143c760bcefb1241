"""`set`, `get_value`, `delete` and a bare `memoize`, on caches and namespaces, sync and async."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, SerializationError


@pytest.fixture(params=["cache", "namespace"])
def within(request):
    return lambda cache: cache if request.param == "cache" else cache.namespace("users")


def test_values_are_set_read_and_deleted(cache, within):
    store = within(cache)
    assert (store.set("a", 1, 60), store.set("a", 2, 60), store.get_value("a")) == (True, True, 2)
    assert 0 < store.ttl("a") <= 60
    assert (store.set("none", None), store.get_value("none", "default")) == (True, None)
    assert (store.delete("a"), store.delete("a")) == (True, False)
    assert (store.get_value("a"), store.get_value("a", 5)) == (None, 5)
    with pytest.raises(TypeError, match=r"'timeout'.*ttl="):
        store.set("a", 1, timeout=60)
    assert "a" not in store


def test_values_are_set_read_and_deleted_by_tasks(cache, within):
    async def main():
        store = within(AsyncCache(cache))
        assert (await store.set("a", 1, 60), await store.get_value("a")) == (True, 1)
        assert 0 < await store.ttl("a") <= 60
        assert (await store.delete("a"), await store.get_value("a", 5)) == (True, 5)
        with pytest.raises(TypeError, match=r"'ex'.*ttl="):
            await store.set("a", 1, ex=60)

    asyncio.run(main())


@pytest.mark.parametrize("wrap", [lambda cache: cache, AsyncCache], ids=["sync", "async"])
def test_bare_memoize_uses_the_default_ttl(make_cache, within, wrap):
    cache = make_cache(default_ttl=500)
    store = within(wrap(cache))

    @store.memoize
    def double(number):
        return 2 * number

    assert (double(2), double(2), double.cache_info()) == (4, 4, (1, 1))
    assert 400 < cache.ttl(double.key_for(2)) <= 500
    for args, kwargs in [((60,), {}), ((), {"timeout": 60}), ((), {"expire": 60})]:
        with pytest.raises(TypeError, match="ttl="):
            store.memoize(*args, **kwargs)


@pytest.mark.parametrize("secret", ["a secret of 16 to 64 bytes", "é" * 32])
def test_signing_key_as_str_equals_its_utf8_bytes(make_cache, reopen, secret):
    cache = make_cache(signing_key=secret)
    cache.set("user", "Ada")
    assert reopen(cache, signing_key=["a newer secret of some length", secret.encode()]).get_value("user") == "Ada"


def test_long_signing_key_as_str_counts_in_full(make_cache, reopen):
    cache = make_cache(signing_key="x" * 100 + "a")
    cache.set("user", "Ada")
    assert reopen(cache, signing_key="x" * 100 + "a").get_value("user") == "Ada"
    with pytest.raises(SerializationError):
        reopen(cache, signing_key="x" * 100 + "b").get("user")


def test_short_signing_key_as_str_is_refused_and_not_shown(make_cache):
    with pytest.raises(ValueError, match="16") as raised:
        make_cache(signing_key="hunter2")
    assert "hunter2" not in str(raised.value)
