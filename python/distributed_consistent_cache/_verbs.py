"""Verbs of a cache that are made of others, for threads; `aio.py` has the same for tasks.

cache.get_or_compute(..)   ->  a hit: the value          a miss: _compute.py
cache.incr(..)             ->  read, and write if nothing has changed since; else again    (cas.py)

They are methods of the native class `Cache`, so that every cache has them, whoever made it.
"""

from __future__ import annotations

import math
import pickle  # noqa: F401 - the native module looks for it at its first put
from typing import TYPE_CHECKING, Any

# Nothing is left to the first call: a fork while another thread imports leaves that module locked in the child.
from ._compute import cas
from ._compute.get_or_compute import resolve, unwrap
from ._compute.policy import CLEARED, Policy, tag_key
from ._compute.sync_driver import SyncDriver, run_sync
from ._core import Cache, QuorumError, SerializationError
from ._memoize import memoizer
from .mapping import CacheMapping

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from ._core import _Int, _Quorum, _Seconds


def get_or_compute(
    self: Cache[Any],
    key: str,
    factory: Callable[[], Any],
    *,
    ttl: _Seconds | None,
    stale: _Seconds | None = None,
    refresh_ahead: float | None = None,
    on_error: str = "raise",
    timeout: _Seconds | None = None,
    jitter: float = 0.0,
    negative_ttl: _Seconds | None = None,
    tags: Iterable[str] = (),
) -> Any:
    """Return the value of a key, or what `factory()` makes of it.

    Of all threads and tasks that miss the key at once one computes, and
    the others wait for it. The time is taken first: a put or a remove that
    happens meanwhile wins over what is computed. On servers one process
    computes, as long as their first owner of the key can tell: a holder
    that dies is replaced within 10 seconds, and what takes longer than
    that, or is asked for across a broken network, may be computed twice.

    ttl: seconds that the value is good for, as in `put`; None for the
    cache's default_ttl. stale: seconds after that in which it is still
    there: one caller computes it anew, and the others have the old value
    at once. timeout: seconds that a caller waits for another's computation
    at most; with `stale` it waits so long before it takes the old value.

    refresh_ahead: a part of the ttl, such as 0.8: a hit after it has the
    value computed anew, by a thread beside. jitter: a part of the ttl, by
    which values end sooner, each by chance. negative_ttl: the ttl of None.
    tags: names by which the value is cleared with others: see `clear_tag`.

    on_error: "raise" what the factory raises, or answer with a "stale"
    value if there is one. A caller that waited computes in its turn.

    Returns the value: a copy, or what the factory returned, which is
    returned also if the cache cannot keep it. Raises what the factory
    raises, TimeoutError, RecursionError if the factory needs the key
    itself, and as `get` does for a bad key; nothing was stored.

    >>> cache.get_or_compute("answer", lambda: 6 * 7, ttl=60)
    42
    """
    try:
        found = self.get(key)
    except (SerializationError, QuorumError):
        # It is computed anew, and replaced.
        found = None
    if found is not None and found[1] >= 0 and stale is None and refresh_ahead is None:
        return found[0]
    policy = Policy.of(ttl, stale, refresh_ahead, on_error, timeout, jitter, negative_ttl, tags)
    coroutine = resolve(SyncDriver(self), key, factory, policy, found)
    return unwrap(run_sync(coroutine))


def add(
    self: Cache[Any], key: str, value: Any, ttl: _Seconds | None = None, *, write_quorum: _Quorum | None = None
) -> bool:
    """Write a value where there is none.

    value, ttl, write_quorum: as in `put`. Returns True if it wrote, False
    if there is a value. Of many who add at once one is told True, unless
    owners are cut off from each other, or a server forgets: it is no lock.
    Raises as `put` does.

    >>> cache.add("first", "Ada"), cache.add("first", "Bob")
    (True, False)
    """
    return run_sync(cas.add(SyncDriver(self), key, value, ttl, write_quorum))


def replace(
    self: Cache[Any], key: str, value: Any, *, ttl: _Seconds | None = None, write_quorum: _Quorum | None = None
) -> bool:
    """Write a value where there is one.

    value, ttl, write_quorum: as in `put`. Returns False if there was none,
    and nothing changed. Raises as `put` does.

    >>> cache.replace("nobody", "Ada")
    False
    """
    return run_sync(cas.replace(SyncDriver(self), key, value, ttl, write_quorum))


def incr(
    self: Cache[Any], key: str, by: _Int = 1, *, ttl: _Seconds | None = None, write_quorum: _Quorum | None = None
) -> int:
    """Add to the number of a key, 0 if there is none, and return the sum.

    ttl: that of a key that is new; the number of one that is there ends
    when it would have. Nothing is counted twice or lost while the owners of
    the key can reach each other; what is evicted begins at 0 again.

    Raises TypeError if there is a value that is no int, CacheError if
    others write the key all the time, and as `put` does: nothing changed.

    >>> cache.incr("visits:today"), cache.incr("visits:today", 10)
    (1, 11)
    """
    return run_sync(cas.incr(SyncDriver(self), key, by, ttl, write_quorum))


def pop(self: Cache[Any], key: str, default: Any = None, *, write_quorum: _Quorum | None = None) -> tuple[Any, int]:
    """Remove a key, and return what it had, as `get` does.

    Of many who pop a value at once one has it. Raises as `get` and `remove`
    do.

    >>> cache.put("job:1", "paint", timestamp=1)
    True
    >>> cache.pop("job:1"), cache.pop("job:1")
    (('paint', 1), (None, -1))
    """
    return run_sync(cas.pop(SyncDriver(self), key, default, write_quorum))


def get_and_touch(self: Cache[Any], key: str, ttl: _Seconds | None, default: Any = None) -> tuple[Any, int]:
    """Return what `get` returns, and have the value live for another time.

    ttl: as in `touch`. Raises as `get` and `touch` do.
    """
    found = self.get(key, default)
    if found[1] >= 0:
        self.touch(key, ttl)
    return found


def memoize(
    self: Cache[Any],
    *,
    ttl: _Seconds | None,
    key: Callable[..., object] | None = None,
    version: object = None,
    stale: _Seconds | None = None,
    refresh_ahead: float | None = None,
    on_error: str = "raise",
    timeout: _Seconds | None = None,
    jitter: float = 0.0,
    negative_ttl: _Seconds | None = None,
    tags: Iterable[str] | Callable[..., Iterable[str]] = (),
) -> Callable[[Any], Any]:
    """Keep the results of a function: `@cache.memoize(ttl=60)` above it.

    It is for functions, coroutine functions, methods, and what classmethod
    and staticmethod make. All but key and version is as in
    `get_or_compute`, which it calls: one computes, and the others wait.

    Calls are told apart by the name of the function and its arguments,
    wherever and however these are given, the same in every process. An
    argument may be plain data, a dataclass, or have a method
    `__cache_key__` that returns such; the object that a method is called
    on may be any, and is kept apart while it lives. key: a function of the
    same arguments that returns what tells calls apart instead. tags: names,
    or a function of the same arguments that returns them. version: of what
    the function does: with another one it has other results.

    The function has `invalidate(..)`, `refresh(..)` and `key_for(..)`,
    which take the arguments of a call, `invalidate_all()` and
    `cache_info()`.

    Raises TypeError for a generator, and when called with an argument that
    nothing tells from others.

    >>> @cache.memoize(ttl=60)
    ... def square(number):
    ...     return number * number
    >>> square(3), square(number=3), square.cache_info()
    (9, 9, MemoizeInfo(hits=1, misses=1))
    >>> square.invalidate(3)
    True
    """
    options: dict[str, Any] = {
        "ttl": ttl,
        "stale": stale,
        "refresh_ahead": refresh_ahead,
        "on_error": on_error,
        "timeout": timeout,
    }
    return memoizer(self, key=key, version=version, jitter=jitter, negative_ttl=negative_ttl, tags=tags, **options)


def clear_tag(self: Cache[Any], tag: str) -> None:
    """Forget all computed values with this tag, at once, however many.

    They are those of `get_or_compute` and `memoize` that were given it, in
    all processes that share the cache; and what is being computed meanwhile
    is not kept. Their memory is given back when it is needed, or when
    somebody asks for them. Raises as `put` does.

    >>> cache.get_or_compute("price:7", lambda: 12, ttl=60, tags=["shop"])
    12
    >>> cache.clear_tag("shop"), cache.get("price:7")
    (None, (None, -1))
    """
    # It is refused only below the note of a clock that was far ahead.
    if not self.put(tag_key(tag), CLEARED, ttl=math.inf):
        self.replace(tag_key(tag), CLEARED, ttl=math.inf)


def mapping(self: Cache[Any], *, ttl: _Seconds | None = None) -> CacheMapping[Any]:
    """Return the cache as a dict is used: a `MutableMapping` from str.

    ttl: of what is put through it, as in `put`. Values are copies: change
    one, and put it again. Another view of the same entries, for any number
    of threads.

    >>> users = cache.mapping(ttl=3600)
    >>> users["user:7"] = {"name": "Grace"}
    >>> users["user:7"], "user:8" in users, users.get("user:8")
    ({'name': 'Grace'}, False, None)
    """
    return CacheMapping(self, ttl)


for _method in (get_or_compute, memoize, mapping, clear_tag, add, replace, incr, pop, get_and_touch):
    setattr(Cache, _method.__name__, _method)
