"""Markers: the entries through which tags, namespaces and memoized functions are invalidated with one write.

The marker of the tag "products" is the entry "dcc:tag:products". A value stores the timestamp of each of its markers,
and is valid only while they have those timestamps. Clearing the tag overwrites its marker.

Invariant: a marker that is missing invalidates its values, and a new one never equals an old one. So a marker may be
evicted or expire at any time. Each write of a value extends the TTL of its markers, so they expire only after their
last value.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
from typing import TYPE_CHECKING, Any, Final

from .._core import CacheError, SerializationError
from .._transactions.state import open_for, repeat_at_end, suspended
from . import single_trip

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .._core import Cache, _Fill
    from .driver import Driver

# The value that `clear_tag` writes to a marker. It is a str, which almost every serializer accepts.
CLEARED: Final = "cleared"

# The TTL of a marker that has no values yet. It must outlast a computation.
NEW_SECONDS: Final = 3600.0

# A marker outlives its values by at least this long, which covers the time between extending it and storing a value.
_MARGIN_SECONDS: Final = 60.0
_TTL_SECONDS_MAX: Final = 100 * 365 * 86_400.0

# The stored form of a tag has at most this many bytes.
_TAG_BYTES_MAX: Final = 255


def digest(text: str) -> str:
    """Return a short name for a text of any length."""
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=12).hexdigest()


def stored_tag(tag: str) -> str:
    """Return the name under which a tag is stored. A long tag is shortened with a hash."""
    if not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}; nothing was done")
    return tag if len(tag.encode()) <= _TAG_BYTES_MAX else f"{tag[:32]}#{digest(tag)}"


def tag_key(tag: str) -> str:
    """Return the key of a tag's marker."""
    return f"dcc:tag:{stored_tag(tag)}"


def ttl_outlasting(seconds: float) -> float:
    """Return a TTL for a marker whose values have this TTL. It is generous, so that few writes have to extend it."""
    ttl = 2 * seconds + NEW_SECONDS
    return ttl if ttl <= _TTL_SECONDS_MAX else math.inf


def fits_stamp(key: str) -> bool:
    """Return whether a value can store the key of a namespace's marker."""
    return len(key.encode(errors="surrogatepass")) < _TAG_BYTES_MAX


def seconds_of(cache: Cache[Any], ttl: float | None) -> float:
    """Return how long a value with this TTL lives. None is the cache's default."""
    return (cache._default_ttl or math.inf) if ttl is None else ttl


def extension(seconds: float) -> tuple[float, float]:
    """Return the least TTL of a marker whose value lives this long, and the TTL to give one that has less."""
    extended = ttl_outlasting(seconds)
    return extended if extended == math.inf else seconds + _MARGIN_SECONDS, extended


async def outlast(
    driver: Driver, keys: list[str] | tuple[str, ...], ttl: float | None, fill: _Fill | None = None
) -> None:
    """Make markers outlive a value that is about to be stored with this TTL. None is the cache's default.

    fill: the value's. It may take the markers' new TTL along, which saves round trips.
    """
    seconds = seconds_of(driver.cache, ttl)
    least, extended = extension(seconds)
    if fill is not None:
        keys = fill.extend_markers(keys, least, extended)
    for key in keys:
        remaining = await driver.ttl(key)
        if remaining is not None and 0 <= remaining < seconds + _MARGIN_SECONDS:
            await driver.touch(key, extended)


async def overwrite(driver: Driver, key: str, value: str, ttl: float = NEW_SECONDS) -> None:
    """Replace a marker, which invalidates its values. Raises the errors of `put`."""
    # The put is rejected only if the marker was written by a clock that was far ahead.
    with suspended():
        if not await driver.put(key, value, None, ttl):
            await driver.compare_and_put(key, value, (await driver.get(key, "one"))[1], ttl, None)


async def invalidate(driver: Driver, key: str, ttl: float = NEW_SECONDS) -> None:
    """Clear the marker of a tag or function now, and again when the caller's transaction ends."""
    repeat_at_end(driver.cache, key, lambda driver: overwrite(driver, key, CLEARED, ttl))
    await overwrite(driver, key, CLEARED, ttl)


async def invalidate_tags(driver: Driver, tags: Iterable[str]) -> None:
    """See `Cache.clear_tags`."""
    if isinstance(tags, (str, bytes)):
        raise TypeError("tags must be an iterable of str, not one string; nothing was done. For one, use clear_tag")
    keys = list(dict.fromkeys(map(tag_key, tags)))
    for key in keys if open_for(driver.cache) else ():
        repeat_at_end(driver.cache, key, functools.partial(overwrite, key=key, value=CLEARED))
    with suspended():
        rejected = await driver.forward("put_many", dict.fromkeys(keys, CLEARED), ttl=NEW_SECONDS)
    for key in rejected:
        await overwrite(driver, key, CLEARED)


async def tag_stamp(driver: Driver, tag: str) -> tuple[bool, int]:
    """Return whether a tag's marker was last written by a clear, and its timestamp (-1 if it cannot be stored)."""
    key = tag_key(tag)
    try:
        found = await driver.get(key)
    except SerializationError:
        # The marker was signed with a key that has since been dropped.
        await overwrite(driver, key, CLEARED)
        found = await driver.get(key)
    if found[1] < 0:
        await driver.compare_and_put(key, "", -1, NEW_SECONDS, None)
        found = await driver.get(key)
    return bool(found[0]), found[1]


async def tag_stamps(driver: Driver, tags: Iterable[str]) -> dict[str, tuple[bool, int]]:
    """Return `tag_stamp` for each tag, in few round trips. A tag whose marker cannot be stored is left out."""
    stamps: dict[str, tuple[bool, int]] = {}
    unknown = []
    for tag in tags:
        with contextlib.suppress(CacheError):
            found = driver.cache._get_here(tag_key(tag), None, None)
            if found is not None and found[1] >= 0:
                stamps[tag] = bool(found[0]), found[1]
                continue
        unknown.append(tag)
    with contextlib.suppress(CacheError):
        for part in single_trip.in_parts(unknown):
            all_met = await single_trip.add_markers(driver, list(map(tag_key, part)), "", NEW_SECONDS)
            for tag, (_, value, timestamp) in zip(part, all_met or (), strict=False):
                if timestamp >= 0 and not isinstance(value, SerializationError):
                    stamps[tag] = bool(value), timestamp
    for tag in unknown:
        with contextlib.suppress(CacheError):
            if tag not in stamps and (stamp := await tag_stamp(driver, tag))[1] >= 0:
                stamps[tag] = stamp
    return stamps
