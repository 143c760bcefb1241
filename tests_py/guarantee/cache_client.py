"""The application's use of the cache, with default options: how each kind of row is read and invalidated."""

from functools import partial

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from guarantee.database import ROWS, kind_of

SIGNING_KEY = b"the key of the guarantee test"
# No entry expires during a run of the usual length, so expiry hides no old row.
TTL_SECONDS = 600


class CacheClient:
    """compute: a function of a row. If it is a coroutine function, the result of `read` must be awaited."""

    ERRORS = CacheError

    def __init__(self, url, compute, *, is_async=False):
        cache = Cache.connect(url, signing_key=SIGNING_KEY, connect_timeout=60)
        cache = AsyncCache(cache) if is_async else cache
        self._calls = [_calls(cache, row, compute, is_async) for row in ROWS]

    def read(self, row):
        return self._calls[row][0]()

    def invalidate(self, row, new_value):
        self._calls[row][1](new_value)


def _calls(cache, row, compute, is_async):
    """Returns the call that reads a row, and the call that invalidates it, given its new value."""
    key = f"row:{row}"

    def reading(view, **options):
        return partial(view.get_or_compute, key, partial(compute, row), ttl=TTL_SECONDS, **options)

    match kind_of(row):
        case "remove":
            return reading(cache), lambda _: cache.remove(key)
        case "put":
            return reading(cache), lambda value: cache.put(key, value, ttl=TTL_SECONDS)
        case "invalidate":
            function = _memoized(cache, "load_row", compute, is_async)
            return partial(function, row), lambda _: function.invalidate(row)
        case "invalidate_all":
            function = _memoized(cache, f"load_row_{row}", compute, is_async)
            return partial(function, row), lambda _: function.invalidate_all()
        case "clear_tag":
            return reading(cache, tags=["rows", f"tag:{row}"]), lambda _: cache.clear_tag(f"tag:{row}")
        case "namespace_remove":
            namespace = cache.namespace("rows")
            return reading(namespace), lambda _: namespace.remove(key)
        case "namespace_clear":
            namespace = cache.namespace(f"table-{row}")
            return reading(namespace), lambda _: namespace.clear()


def _memoized(cache, name, compute, is_async):
    """A memoized function or coroutine function. Those of one name share their entries."""

    def load(row):
        return compute(row)

    async def load_async(row):
        return await compute(row)

    function = load_async if is_async else load
    function.__name__ = function.__qualname__ = name
    return cache.memoize(ttl=TTL_SECONDS)(function)
