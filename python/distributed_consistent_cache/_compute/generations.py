"""Finds the key prefix of a namespace.

Its marker, such as "dcc:namespace:users", holds a random generation, and its keys include that generation:
`users.get("ada")` reads "users:3f..:ada". The marker of a nested namespace is a key of the outer one.

Invariant: a generation is stored at most once, so an old one never returns. An invalidation is not lost when the marker
cannot be read: it goes to the generation that this process saw last, and the namespace is cleared later if that one was
outdated.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias
from uuid import uuid4

from .. import _recent
from .._core import CacheError, ClosedError, NoLiveNodeError, QuorumError, SerializationError
from .._transactions.state import open_for
from .._transactions.view import clear_at_end, note_clear, note_deleted, note_namespace
from . import markers
from .singleflight import singleflight_of

if TYPE_CHECKING:
    from .._core import Cache
    from .driver import Driver

# The results of `get` for the markers of nested namespaces, outermost first.
Markers: TypeAlias = "tuple[tuple[Any, int], ...]"

# Stands in for the generation of a namespace without a marker. Nothing is ever stored under it.
_NO_GENERATION: Final = "none"

# A generation that starts with this was created for a namespace without a marker. Any other comes from a clear.
_FIRST: Final = "x"

# A process remembers the generations of this many namespaces.
_REMEMBERED_MAX: Final = 10_000

# A larger batch is sent as MGET, which unlike GET takes a key of another type for a missing one.
_GUESSED_LEVELS_MAX: Final = 6


class Purpose(enum.Enum):
    """What a path is needed for. That decides what happens if a marker is missing and cannot be stored."""

    READ = enum.auto()
    """It creates no marker."""
    FILL = enum.auto()
    """The path is returned, but must not be written to."""
    WRITE = enum.auto()
    """The error is raised."""
    INVALIDATE = enum.auto()
    """See the module's invariant."""


class Path(NamedTuple):
    """Where the keys of a namespace are."""

    prefix: str = ""
    markers: tuple[str, ...] = ()
    """The keys of its own marker and of the outer namespaces' markers."""
    is_writable: bool = True
    cleared: int = -1
    """The timestamp of the last clear of this namespace or an outer one."""
    timestamps: tuple[int, ...] = ()
    """Those of `markers`."""


# The path of the keys outside all namespaces.
ROOT: Final[Path] = Path()


def new_generation() -> str:
    """Return a generation that was never used."""
    return uuid4().hex[:16]


def marker_key(outer_prefix: str, name: str) -> str:
    """Return the key of a namespace's marker."""
    return f"{outer_prefix}dcc:namespace:{name}"


async def find_path(driver: Driver, names: tuple[str, ...], purpose: Purpose, seen: Markers = ()) -> Path:
    """Return the path of the namespace with these names, outermost first. seen: the markers that the call has read."""
    prefix = ""
    keys = []
    timestamps = []
    remembered = singleflight_of(driver.cache).generations
    cleared = -1
    is_tracked = purpose is Purpose.INVALIDATE and bool(open_for(driver.cache))
    for depth, name in enumerate(names):
        key = marker_key(prefix, name)
        try:
            found = await _read(driver, key, purpose, seen[depth] if depth < len(seen) else None)
        except ClosedError:
            raise
        except CacheError:
            if purpose is Purpose.INVALIDATE:
                known = remembered.get(key)
                driver.cache._remove_later_unless(key, None if known is None else known[1])
                if known is None:
                    raise
                found = known
            elif purpose is Purpose.FILL:
                found = _NO_GENERATION, -1
            else:
                raise
        if found[1] < 0:
            return Path(prefix + "".join(f"{name}:{_NO_GENERATION}:" for name in names[depth:]), (), is_writable=False)
        if remembered.get(key) != found:
            if len(remembered) >= _REMEMBERED_MAX:
                remembered.clear()
            remembered[key] = found
            driver.cache._declare(name, is_function=False)
        prefix += f"{name}:{found[0]}:"
        keys.append(key)
        timestamps.append(found[1])
        if found[1] > cleared and not str(found[0]).startswith(_FIRST):
            cleared = found[1]
        if is_tracked:
            note_namespace(driver.cache, prefix, cleared)
            clear_again = functools.partial(_clear_again, key, prefix, unless=found[0])
            clear_at_end(driver.cache, prefix, clear_again, replaces=False)
    return Path(prefix, tuple(keys), cleared=cleared, timestamps=tuple(timestamps))


class Guess(NamedTuple):
    """A read of a key under the generations that this process saw last, together with their markers.

    Without a near cache, this saves a round trip for each level. The order of the reads does not matter: a generation
    that was current before the call and at some time during it was current when the call began.
    """

    key: str
    markers: dict[str, tuple[str, int]]

    @classmethod
    def of(cls, cache: Cache[Any], names: tuple[str, ...], key: object) -> Guess | None:
        """Return a guess, or None if a generation is unknown or the markers are cheap to read."""
        if not (cache._always_asks_servers and isinstance(key, str)) or len(names) > _GUESSED_LEVELS_MAX:
            return None
        prefix = ""
        expected = {}
        remembered = singleflight_of(cache).generations
        for name in names:
            marker = marker_key(prefix, name)
            if (known := remembered.get(marker)) is None:
                return None
            expected[marker] = known
            prefix += f"{name}:{known[0]}:"
        return cls(prefix + key, expected)

    def keys(self) -> list[str]:
        """Return the keys to read."""
        return [*self.markers, self.key]

    def result(self, found: dict[str, tuple[Any, int]], default: Any) -> tuple[Any, int] | None:
        """Return the result of `get` from that of `get_many(on_error="return")`, or None if it must be read again."""
        entry = found.get(self.key, (default, -1))
        is_current = all(found.get(marker) == known for marker, known in self.markers.items())
        return entry if is_current and not isinstance(entry[0], SerializationError) else None


async def _clear_again(key: str, prefix: str, driver: Driver, unless: str | None = None) -> str | None:
    """Clear a namespace after a transaction that has used it under `prefix`. Returns its new prefix.

    unless: the generation that the transaction's invalidations went to. If it is still current, nothing is done.
    """
    ttl: float | None = markers.NEW_SECONDS
    with contextlib.suppress(CacheError):
        if unless is not None and (await driver.get(key, "one"))[0] == unless:
            return None
        # The marker must outlive the transaction's own values, which are carried over.
        ttl = await driver.ttl(key)
    generation = new_generation()
    await markers.overwrite(driver, key, generation, math.inf if ttl is None else max(ttl, markers.NEW_SECONDS))
    return f"{prefix.rsplit(':', 2)[0]}:{generation}:"


async def _read(driver: Driver, key: str, purpose: Purpose, found: tuple[Any, int] | None) -> tuple[Any, int]:
    """Return a marker's generation and timestamp. Except for a read, a missing marker is created."""
    try:
        found = found or await driver.get(key)
    except SerializationError:
        if purpose is Purpose.READ:
            raise
        # The marker was signed with a key that has since been dropped.
        await markers.overwrite(driver, key, new_generation())
        found = await driver.get(key)
    except QuorumError:
        if purpose is Purpose.READ:
            raise
        found = None, -1
    if found[1] < 0 and purpose is not Purpose.READ:
        await driver.compare_and_put(key, _FIRST + new_generation()[1:], -1, markers.NEW_SECONDS, None)
        found = await driver.get(key)
        if found[1] < 0:
            raise NoLiveNodeError("the marker of a namespace cannot be read; nothing was written. Try again")
    return found


async def clear(driver: Driver, names: tuple[str, ...]) -> None:
    """Give a namespace a new generation."""
    outer = await find_path(driver, names[:-1], Purpose.INVALIDATE)
    key = marker_key(outer.prefix, names[-1])
    start = f"{outer.prefix}{names[-1]}:"
    generation = new_generation()
    prefix = f"{start}{generation}:"
    note_clear(driver.cache, start)
    _recent.forget_all(driver.cache, names)
    clear_at_end(driver.cache, prefix, functools.partial(_clear_again, key, prefix))
    try:
        await markers.overwrite(driver, key, generation)
    finally:
        note_deleted(driver.cache, [start], are_prefixes=True)
