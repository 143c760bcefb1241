"""Every kind of entry, as expressions for a `builds.Worker`: how it is stored, read and invalidated."""

from typing import NamedTuple


class Kind(NamedTuple):
    """`store` caches `rows[key]`. `read` returns the cached value, and for a miss `rows[key]`."""

    store: str
    read: str
    invalidations: tuple[str, ...]


_GET = "cache.get_value(key, rows[key])"
# For the kinds that differ from another only in how they are written.
_FEW = ("cache.delete(key)", "cache.set(key, rows[key])")
_OF_KEYS = (
    *_FEW,
    "cache.remove(key, cache.now())",
    "cache.remove_many([key])",
    "cache.pop(key)",
    "cache.compare_and_remove(key, cache.get(key)[1])",
    "asyncio.run(awaited.delete(key))",
    "cache.touch(key, 0.001)",
    "cache.put_many({key: rows[key]})",
    "cache.replace(key, rows[key])",
    "cache.compare_and_put(key, rows[key], cache.get(key)[1])",
    "cache.clear()",
    "cache.clear(cache.now())",
)
# The first call may only create generation keys.
_ADDS_TAG = (
    "cache.get_or_compute('page:' + key,"
    " lambda: cache.get_or_compute(key, lambda: cache.add_tags(key) or rows[key], ttl=TTL), ttl=TTL)"
)
_OF_DJANGO = (
    "backend.delete(key)",
    "backend.delete_many([key])",
    "backend.delete_pattern(key)",
    "backend.set(key, rows[key])",
    "backend.touch(key, 0)",
    "backend.clear()",
)


def _stored(store, invalidations=_FEW):
    return Kind(store, _GET, invalidations)


def _computed(call, *invalidations):
    return Kind(call, call, invalidations)


def _memoized(name, *others, run="{}"):
    own = (run.format(f"{name}.{method}") for method in ("invalidate(key)", "invalidate_all()", "refresh(key)"))
    return _computed(run.format(f"{name}(key)"), *own, *others)


KINDS = {
    "set": _stored("cache.set(key, rows[key])", _OF_KEYS),
    "set with a TTL": _stored("cache.set(key, rows[key], TTL)"),
    "put_many": _stored("cache.put_many({key: rows[key]}, ttl=TTL)"),
    "add": _stored("cache.add(key, rows[key], TTL)"),
    "compare_and_put": _stored("cache.compare_and_put(key, rows[key], -1)"),
    "asyncio": _stored("asyncio.run(awaited.set(key, rows[key]))"),
    "touched": _stored("cache.set(key, rows[key]), cache.touch(key, TTL)"),
    "version number": _stored(
        "cache.put(key, rows[key], 7)", ("cache.put(key, rows[key], 8)", "cache.remove(key, 7)", "cache.remove(key)")
    ),
    "namespace": Kind(
        "admins.set(key, rows[key])",
        "admins.get_value(key, rows[key])",
        ("admins.delete(key)", "admins.clear()", "users.clear()", "cache.clear()"),
    ),
    "get_or_compute": _computed("cache.get_or_compute(key, lambda: rows[key], ttl=TTL)", *_OF_KEYS),
    "result without a TTL": _computed("cache.get_or_compute(key, lambda: rows[key], ttl=None)", *_FEW),
    "result with a tag": _computed(
        "cache.get_or_compute(key, lambda: rows[key], ttl=TTL, tags=[key])", "cache.clear_tag(key)", *_FEW
    ),
    "get_or_compute_many": _computed(
        "cache.get_or_compute_many([key], lambda keys: {key: rows[key]}, ttl=TTL, tags=[key])[key]",
        "cache.clear_tag(key)",
        "cache.delete(key)",
    ),
    "memoize": _memoized("load", "cache.clear()"),
    "memoize with stale": _memoized("load_stale"),
    "memoize with a tag": _memoized("tagged", "cache.clear_tag(key)"),
    "memoize in a namespace": _memoized("load_user", "users.clear()"),
    "memoize a coroutine": _memoized("fetch", run="asyncio.run({})"),
    "memoize nested": _computed(
        "nested(key)",
        "cache.clear_tag(key)",
        "inner.invalidate(key)",
        "inner.invalidate_all()",
        "inner.invalidate(key), nested.invalidate(key)",
        "inner.invalidate_all(), nested.invalidate_all()",
    ),
    "nested without a TTL": _computed(
        "cache.get_or_compute('page:' + key, lambda: users.get_or_compute(key, lambda: rows[key], ttl=2, tags=[key]),"
        " ttl=None)",
        "users.delete(key)",
        "users.set(key, rows[key])",
        "cache.clear_tags([key])",
        "users.clear()",
    ),
    "nested with an added tag": Kind(f"{_ADDS_TAG}, {_ADDS_TAG}", _ADDS_TAG, ("cache.clear_tag(key)", *_FEW)),
    "django nested": _computed(
        "backend.get_or_set('page:' + key, lambda: backend.get_or_set(key, lambda: rows[key], TTL), None)",
        "backend.delete(key)",
        "backend.set(key, rows[key])",
    ),
    "django set": Kind("backend.set(key, rows[key], TTL)", "backend.get(key, rows[key])", _OF_DJANGO),
    "django add": Kind("backend.add(key, rows[key], TTL)", "backend.get(key, rows[key])", _OF_DJANGO[:1]),
    "django set_many": Kind("backend.set_many({key: rows[key]}, TTL)", "backend.get(key, rows[key])", _OF_DJANGO[:1]),
    "django get_or_set": _computed("backend.get_or_set(key, lambda: rows[key], TTL)", *_OF_DJANGO),
}

# Each adds 1, and returns the count.
COUNTERS = {
    "incr": "cache.incr(key)",
    "incr with a TTL": "cache.incr(key, ttl=TTL)",
    "incr of a stored number": "(cache.add(key, 0, TTL), cache.incr(key))[1]",
    "incr of a computed number": "(cache.get_or_compute(key, int, ttl=TTL), cache.incr(key))[1]",
    "namespace": "users.incr(key)",
    "asyncio": "asyncio.run(awaited.incr(key))",
    "django": "(backend.add(key, 0, TTL), backend.incr(key))[1]",
}
