"""The operations of `model.py` through each class. A client has those that its class offers."""

import asyncio
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache.contrib import cachelib, dogpile
from distributed_consistent_cache.contrib.django import Cache as DjangoBackend

# The result of a call that does not say what it did. A later read shows that.
UNKNOWN = object()


class Caller:
    """A thread with its own context and event loop."""

    def __init__(self):
        self._thread = ThreadPoolExecutor(1)
        self._context = contextvars.Context()
        self._runner = asyncio.Runner()

    def run(self, function, *args):
        """Call a function in the thread, and await its result if that is a coroutine."""
        return self._thread.submit(self._run, function, args).result()

    def _run(self, function, args):
        result = self._context.run(function, *args)
        return self._runner.run(result, context=self._context) if inspect.iscoroutine(result) else result

    def close(self):
        self._thread.submit(self._runner.close).result()
        self._thread.shutdown()


async def settled(result):
    return await result if inspect.isawaitable(result) else result


class AsyncCacheClient:
    """Its methods also serve a `Cache`, whose results need no `await`."""

    wrap = AsyncCache

    def __init__(self, url, options, *, guards, namespace):
        self.cache = Cache.from_url(url, guard_sets=guards, **options)
        self.target = self.wrap(self.cache)
        if namespace:
            self.target = self.target.namespace("outer").namespace("inner")

    def get(self, key):
        return self.target.get_value(key)

    async def peek(self, key):
        return (await settled(self.target.get_many([key]))).get(key, [None])[0]

    def set(self, key, value):
        return self.target.set(key, value, 3600)

    def put(self, key, value):
        return self.target.put(key, value)

    def add(self, key, value):
        return self.target.add(key, value)

    def replace(self, key, value):
        return self.target.replace(key, value)

    async def compare_and_put(self, key, value):
        _, timestamp = await settled(self.target.get(key))
        return await settled(self.target.compare_and_put(key, value, timestamp))

    def incr(self, key):
        return self.target.incr(key)

    def touch(self, key):
        return self.target.touch(key, 3600)

    def delete(self, key):
        return self.target.delete(key)

    def remove(self, key):
        return self.target.remove(key)

    def remove_at(self, key):
        return self.target.remove(key, self.cache.now())

    async def remove_many(self, key):
        return await settled(self.target.remove_many(iter([key, "unused"]))) == 1

    async def pop(self, key):
        return (await settled(self.target.pop(key)))[1] >= 0

    async def compare_and_remove(self, key):
        _, timestamp = await settled(self.target.get(key))
        return await settled(self.target.compare_and_remove(key, timestamp))

    async def fail_to_remove(self, key):
        _, timestamp = await settled(self.target.get(key))
        return timestamp >= 0 and await settled(self.target.compare_and_remove(key, timestamp - 1))

    async def clear(self):
        await settled(self.target.clear())


class CacheClient(AsyncCacheClient):
    @staticmethod
    def wrap(cache):
        return cache

    def del_item(self, key):
        try:
            del self.target.mapping()[key]
        except KeyError:
            return False
        return True

    def pop_item(self, key):
        return self.target.mapping().pop(key, None) is not None


class DjangoClient:
    method_prefix = ""

    def __init__(self, url, options, *, guards, namespace):
        self.backend = DjangoBackend(url, {"OPTIONS": options | {"guard_sets": guards}})
        self.cache = self.backend.cache

    def _call(self, method, *args, **kwargs):
        return settled(getattr(self.backend, self.method_prefix + method)(*args, **kwargs))

    def get(self, key):
        return self._call("get", key)

    def set(self, key, value):
        return self._call("set", key, value)

    async def set_many(self, items):
        return sorted(await self._call("set_many", items))

    def add(self, key, value):
        return self._call("add", key, value)

    def replace(self, key, value):
        return self._call("set", key, value, xx=True)

    def incr(self, key):
        return self._call("incr", key, ignore_key_check=True)

    def touch_as_hit(self, key):
        return self._call("touch", key)

    def delete(self, key):
        return self._call("delete", key)

    async def remove_many(self, key):
        return await self._call("delete_many", [key, "unused"]) == 1

    def expire(self, key):
        return self._call("set", key, "expired", 0)

    async def clear(self):
        await self._call("clear")


class AsyncDjangoClient(DjangoClient):
    method_prefix = "a"


class CachelibClient:
    def __init__(self, url, options, *, guards, namespace):
        self.backend = cachelib.Cache(url, key_prefix="flask" if namespace else None, guard_sets=guards, **options)
        self.cache = self.backend.cache

    def get(self, key):
        return self.backend.get(key)

    def set(self, key, value):
        return self.backend.set(key, value)

    def set_many(self, items):
        return sorted(items.keys() - self.backend.set_many(items))

    def add(self, key, value):
        return self.backend.add(key, value)

    def incr(self, key):
        return self.backend.inc(key)

    def delete(self, key):
        return self.backend.delete(key)

    def remove_many(self, key):
        self.backend.delete_many(key, "unused")
        return UNKNOWN

    def clear(self):
        assert self.backend.clear()


class DogpileClient:
    def __init__(self, url, options, *, guards, namespace):
        self.backend = dogpile.Backend({"location": url, **options})
        self.cache = self.backend.cache

    def get(self, key):
        found = self.backend.get(key)
        return found.payload if found else None

    def set(self, key, value):
        self.backend.set(key, (value, {}))
        return UNKNOWN

    def set_many(self, items):
        self.backend.set_multi({key: (value, {}) for key, value in items.items()})
        return UNKNOWN

    def delete(self, key):
        self.backend.delete(key)
        return UNKNOWN

    def remove_many(self, key):
        self.backend.delete_multi([key, "unused"])
        return UNKNOWN
