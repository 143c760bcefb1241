"""Records what a computation uses, for the calls that Python code makes.

The record is the native `_FactoryScope`. `src/core/store/dependencies.rs` has its rules.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .._base.context import context_variable
from .._base.text import quoted
from .._core import CacheError, _DependencyOps, _FactoryScope
from .._drivers.queues import singleflight_of
from .._operations import generation_keys

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Iterator, Mapping, Sequence

    from .._core import Cache
    from .._drivers.driver import Driver
    from .._operations.generations import Path

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# The timestamp of each generation key. Those of an inner result follow that of its key, as `explain` expects.
Stamps: TypeAlias = dict[str, int]

# A nested computation takes about 4 Python frames, and its factory may take more. With this allowance for each, endless
# recursion gets our message before it gets Python's. Nested tasks have no other limit.
_PYTHON_FRAMES_PER_LEVEL: Final = 20

_current: Final[contextvars.ContextVar[_FactoryScope | None]] = context_variable("dcc_scope", default=None)
_FactoryScope.use_variable(_current.get, _current.set, _current.reset)

inheriting: Final = _FactoryScope.inheriting
disable_inheritance: Final = _DependencyOps.disable_inheritance


class TooManyDependencies(Warning):
    """Identifies the warning about a result that has more dependencies than it can store."""


@contextlib.contextmanager
def recording(scope: _FactoryScope) -> Iterator[None]:
    """Make a scope the caller's, for a block that is not the factory of a `Fills`."""
    token = scope.enter()
    try:
        yield
    finally:
        scope.exit(token)


def reenters(cache: Cache[Any], key: str) -> bool:
    """Return whether the caller is nested in a computation of the key. Raises RecursionError if that has no end."""
    depth = _FactoryScope.reentries(cache, key)
    if depth is not None and depth >= sys.getrecursionlimit() // _PYTHON_FRAMES_PER_LEVEL:
        raise RecursionError(
            f"computing {quoted(key)} needs {quoted(key)} itself, still after {depth} nested calls; nothing was "
            "stored. End the recursion, or give the inner call a different key"
        )
    return depth is not None


async def invalidate_dependents(driver: Driver, key: str) -> None:
    """Invalidate the results that have used a key whose value a fill has changed."""
    with contextlib.suppress(CacheError):
        await driver.native(_DependencyOps.invalidate_dependents, key)


async def add_misses(driver: Driver, keys: list[str], path: Path, function: str | None) -> None:
    """Make the caller's computation depend on keys that are about to be computed, whatever comes of that."""
    if keys and (outer := inheriting(driver.cache)) is not None:
        await _add_call(driver, outer, [(key, None) for key in keys], path, function, may_change=False)


async def add_hits(
    driver: Driver, hits: Mapping[str, tuple[Any, int]], path: Path, function: str | None, *, may_change: bool
) -> None:
    """Make the caller's computation depend on results of `get`. may_change: a refresh may replace them early."""
    if hits and (outer := inheriting(driver.cache)) is not None:
        used = [(key, timestamp) for key, (_, timestamp) in hits.items()]
        await _add_call(driver, outer, used, path, function, may_change=may_change)


async def _add_call(
    driver: Driver,
    outer: _FactoryScope,
    used: Sequence[tuple[str, int | None]],
    path: Path,
    function: str | None,
    *,
    may_change: bool,
) -> None:
    if not path.is_writable:
        outer.spoil()
    elif path.generation_keys and not generation_keys.fits_stamp(path.generation_keys[-1]):
        outer.spoil(is_over_limit=True)
    elif path.generation_keys:
        outer.add(driver.cache, list(zip(path.generation_keys, path.timestamps, strict=True)))

    try:
        await driver.native(_DependencyOps.add_call, outer, used, path.prefix, function, may_change)
    except CacheError:
        outer.spoil()


def warn_over_limit(cache: Cache[Any], key: str) -> None:
    """Log that a result has more dependencies than it can store."""
    if singleflight_of(cache).should_log(TooManyDependencies):
        _LOG.warning(
            "%s has used more cached results than it can depend on, so it is not stored. "
            "Pass inherit=False, and give such results a common tag or a short TTL. This is logged once",
            quoted(key),
        )
