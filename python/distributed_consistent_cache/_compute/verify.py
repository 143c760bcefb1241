"""`verify=`: recomputes a hit and compares, to find invalidations that the program has forgotten.

Invariant: the new value is stored through a guarded fill, so it loses to every invalidation since its computation
began. A difference that such an invalidation explains is not reported.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import time
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from .._context import context_variable
from .._core import CacheError
from .._text import quoted, shown
from .._threads import log_raised
from .fills import Fills

if TYPE_CHECKING:
    from collections.abc import Callable

    from .._core import Cache
    from .driver import Driver
    from .policy import Policy

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# A writer changes the source first and invalidates afterwards. After a difference, the caller waits this long for that.
_GRACE_SECONDS: Final = 0.25
# A function that has been reported already may differ every time, and must not delay its callers as much.
_REPEATED_GRACE_SECONDS: Final = 0.02

# Nested calls are not verified: a recursive function would take exponential time.
_is_verifying: Final = context_variable("dcc_verifying", default=False)

# For each cache, the functions that were logged, and why.
_logged: Final[weakref.WeakKeyDictionary[Cache[Any], dict[tuple[str, str], object]]] = weakref.WeakKeyDictionary()

_ATOMS: Final = (str, bytes, bytearray, int, float, complex, set, frozenset, type(None))


async def verified(driver: Driver, key: str, factory: Callable[[], Any], policy: Policy, found: tuple[Any, int]) -> Any:
    """Return the value of a hit, or the factory's result if that differs."""
    if _is_verifying.get():
        return found[0]
    cache, name, (cached, timestamp) = driver.cache, _name_of(factory), found
    async with Fills(driver, policy) as fills:
        await fills.begin([key])
        await fills.read_markers()
        token = _is_verifying.set(True)
        try:
            with fills.reads:
                fresh = await driver.call(factory)
        except Exception:  # noqa: BLE001 - a hit must not fail because it was sampled
            if _is_first(cache, name, "raised"):
                log_raised(f"verify: {name} raised for {quoted(key)}; the cached value was returned")
            return cached
        finally:
            # A task whose event loop is gone is finalized in another context.
            with contextlib.suppress(ValueError):
                _is_verifying.reset(token)
        if fills.reads.is_dirty() or (fills.is_from_snapshot(key) and fills.reads.as_of(cache.now()) < timestamp):
            # The caller's transaction sees other data than the cached value was computed from.
            return cached
        _count(cache, key, "verified")
        if _is_same(cache, cached, fresh):
            return cached
        is_known = (name, "differs") in _logged.get(cache, ())
        if await _is_invalidated(
            driver, key, policy, timestamp, _REPEATED_GRACE_SECONDS if is_known else _GRACE_SECONDS
        ):
            return fresh
        _count(cache, key, "mismatches")
        if _is_first(cache, name, "differs"):
            _LOG.warning(
                "verify: the cached result of %s for the key %s differs from a new one, and was replaced. "
                "Invalidate it where its data changes. This is logged once for each function",
                shown(name),
                quoted(key),
            )
        if (await fills.store({key: fresh}))[1]:
            with contextlib.suppress(CacheError):
                await driver.compare_and_remove(key, timestamp, None)
        return fresh


def _name_of(factory: Any) -> str:
    while isinstance(factory, functools.partial):
        factory = factory.func
    name = f"{getattr(factory, '__module__', '')}.{getattr(factory, '__qualname__', type(factory).__qualname__)}"
    code = getattr(factory, "__code__", None)
    return f"{name}:{code.co_firstlineno}" if code is not None and name.endswith("<lambda>") else name


def _is_first(cache: Cache[Any], name: str, why: str) -> bool:
    ticket = object()
    return _logged.setdefault(cache, {}).setdefault((name, why), ticket) is ticket


def _count(cache: Cache[Any], key: str, what: str) -> None:
    with contextlib.suppress(CacheError):
        cache._count(key, what)
        cache._tally(key, what, 1)


async def _is_invalidated(driver: Driver, key: str, policy: Policy, timestamp: int, seconds: float) -> bool:
    """Return whether the value with this timestamp is invalidated within this time, or whether that is unknown."""
    until, pause = time.monotonic() + seconds, 0.002
    try:
        while True:
            is_last = time.monotonic() >= until
            # A read with a quorum bypasses the near cache.
            current = (await driver.get(key, "one"))[1]
            driver.cache._tally(key, "repeats", int(current >= 0))
            generations = [(await driver.get(marker, "one"))[0] for marker in policy.path.markers]
            if current != timestamp or any(f":{generation}:" not in policy.path.prefix for generation in generations):
                return True
            if is_last:
                return False
            await driver.pause(max(0.0, min(pause, until - time.monotonic())))
            pause *= 4
    except CacheError:
        return True


def _is_same(cache: Cache[Any], cached: Any, fresh: Any) -> bool:
    """Return whether two values hold the same data. Values that cannot be compared count as the same.

    `==` does not tell: an array has no truth value, a plain object equals only itself, a model compares only its key,
    and a serializer may return a list for a tuple.
    """
    with contextlib.suppress(CacheError):
        if cache._encoded(cached) == cache._encoded(fresh):
            return True
    try:
        return _has_same_state(cached, fresh, {})
    except Exception:  # noqa: BLE001 - raised by the values' own methods
        return True


def _has_same_state(one: Any, other: Any, seen: dict[tuple[int, int], object]) -> bool:
    """Compare what pickle would store, without regard to object identity or to the order of dicts and sets."""
    if one is other or (id(one), id(other)) in seen:
        return True
    if isinstance(one, _ATOMS) or isinstance(other, _ATOMS):
        is_nan = all(isinstance(value, float) and math.isnan(value) for value in (one, other))
        return isinstance(one, _ATOMS) and isinstance(other, _ATOMS) and (is_nan or bool(one == other))
    # Holding the objects keeps their ids from being reused.
    seen[id(one), id(other)] = one, other
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_has_same_state(one[key], other[key], seen) for key in one)
    if isinstance(one, (list, tuple)) and isinstance(other, (list, tuple)):
        return len(one) == len(other) and all(_has_same_state(*pair, seen) for pair in zip(one, other, strict=True))
    if type(one) is not type(other) or isinstance(one, type):
        return False
    return _has_same_state(_state(one), _state(other), seen)


def _state(value: Any) -> list[Any]:
    return [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]
