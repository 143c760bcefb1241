"""Generation keys: the entries through which tags, namespaces and memoized functions are invalidated with one write.

The generation key of the tag "products" is the entry "dcc:tag:products". A value stores the timestamp of each of its
generation keys, and is valid only while they have those timestamps. Clearing the tag overwrites its generation key.

Invariant: a generation key that is missing invalidates its values, and a new one never equals an old one. So a
generation key may be evicted or expire at any time. `src/py/miss/generation_ttls.rs` decides how long one outlives its
values. This file only decides how long a clear lasts.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
from typing import TYPE_CHECKING, Any, Final

from .._base.counting import uncounted
from .._base.iterables import items_of
from .._base.text import type_name
from .._core import CacheError, SerializationError, _CacheInfo, _DependencyOps, _EditOps, _GenerationTtls, _TagStamp
from .._transactions.state import open_for, repeat_at_end, suspended, tracked
from . import single_trip, tag_clears

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .._core import Cache
    from .._drivers.driver import Driver
    from .._transactions.changes import Step

# The value that `clear_tag` writes to a generation key. It is a str, which almost every serializer accepts.
CLEARED: Final = "cleared"

# The TTL of a clear on one primary. It outlasts the minute for which a miss guards a set.
_CLEARED_SECONDS: Final = 70.0
# That TTL elsewhere. On a fleet, a clear must outlast the outage of a replica.
_LONG_CLEARED_SECONDS: Final = 3600.0
# A clear may expire this much earlier than the timestamps suggest.
_CLOCK_SLACK_SECONDS: Final = 10.0

# A generation key lives this long for values whose TTL is unknown.
UNKNOWN_TTL_SECONDS: Final = 3600.0

# With their group keys, so many clears are one batch of `put_many`, which stops after a batch with a failure.
_CLEARS_PER_STEP: Final = 240

# The stored form of a tag has at most this many bytes.
_TAG_BYTES_MAX: Final = 255


def digest(text: str) -> str:
    """Return a short name for a text of any length."""
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=12).hexdigest()


def stored_tag(tag: str) -> str:
    """Return the name under which a tag is stored. A long tag is shortened with a hash."""
    if not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type_name(tag)}; nothing was done")
    return tag if len(tag.encode()) <= _TAG_BYTES_MAX else f"{tag[:32]}#{digest(tag)}"


def tag_key(tag: str) -> str:
    """Return a tag's generation key."""
    return f"dcc:tag:{stored_tag(tag)}"


def cleared_seconds(cache: Cache[Any]) -> float:
    """Return the TTL of a generation key that a clear has written."""
    if not _CacheInfo.is_on_servers(cache) or _CacheInfo.is_fleet(cache):
        return _LONG_CLEARED_SECONDS

    lag_us = tracked.get(cache, 0)
    return _CLEARED_SECONDS + lag_us / 1e6


def may_follow_expired_clear(cache: Cache[Any], created: int, since: int) -> bool:
    """Return whether a clear after the timestamp `since` may have expired before a generation key was created."""
    return created - since >= (cleared_seconds(cache) - _CLOCK_SLACK_SECONDS) * 1e6


def fits_stamp(key: str) -> bool:
    """Return whether a value can store a namespace's generation key."""
    return len(key.encode(errors="surrogatepass")) < _TAG_BYTES_MAX


async def outlast(driver: Driver, keys: list[str] | tuple[str, ...], ttl: float | None) -> None:
    """Make generation keys outlive a value that is about to be put with this TTL. None is the cache's default."""
    min_ttl, extended = _GenerationTtls.extension(driver.cache, ttl)
    expiring = await _with_less_ttl(driver, list(keys), min_ttl) if keys else []
    if expiring and _CacheInfo.is_on_servers(driver.cache):
        # A touch could shorten the TTL that another process has just set.
        await driver.native(_DependencyOps.extend, expiring, min_ttl, extended)
        # That call reports no failure. A stored value must not miss early.
        expiring = await _with_less_ttl(driver, expiring, min_ttl)

    for key in expiring:
        await driver.touch(key, extended)


async def _with_less_ttl(driver: Driver, keys: list[str], min_ttl: float) -> list[str]:
    ttls = await single_trip.ttls(driver, keys)
    return [key for key, ttl in zip(keys, ttls, strict=True) if ttl is not None and ttl < min_ttl]


async def sign_again(driver: Driver, keys: list[str]) -> None:
    """During a rotation, sign generation keys with the key that is about to sign a value. Both then stay readable."""
    if keys and _CacheInfo.has_second_key(driver.cache):
        with contextlib.suppress(CacheError), uncounted():
            await driver.native(_DependencyOps.sign_again, keys)


async def overwrite(driver: Driver, key: str, value: str, min_ttl: float = 0.0) -> None:
    """Replace a generation key, which invalidates its values. Raises the errors of `put`."""
    ttl = max(min_ttl, cleared_seconds(driver.cache))

    # The put is rejected only if the generation key was written by a clock that was far ahead.
    with suspended():
        if not await driver.put(key, value, None, ttl):
            await driver.compare_and_put(key, value, (await driver.get_uncounted(key, "one"))[1], ttl, None)


async def invalidate(driver: Driver, key: str, seconds: float) -> None:
    """Clear a function's generation key now, and when the caller's transaction ends. seconds: its results' TTL."""
    _, ttl = _GenerationTtls.extension(driver.cache, seconds)
    repeat_at_end(driver.cache, key, lambda driver: overwrite(driver, key, CLEARED, ttl))
    await overwrite(driver, key, CLEARED, ttl)


async def invalidate_tags(driver: Driver, tags: Iterable[str]) -> None:
    """See `Cache.clear_tags`."""
    if isinstance(tags, (str, bytes)):
        raise TypeError("tags must be an iterable of str, not one string; nothing was done. For one, use clear_tag")

    keys = list(dict.fromkeys(map(tag_key, items_of("tags", tags))))
    for transaction in open_for(driver.cache) if keys else ():
        transaction.changes_of(driver.cache).cleared_tags.update(dict.fromkeys(keys))

    try:
        await _clear_tags(driver, keys)
    except CacheError as error:
        # The progress of `put_many` counts records that the caller does not know.
        cause, progress, _ = str(error).partition("; put_many stopped")
        if progress:
            is_journaled = len(keys) <= _CLEARS_PER_STEP
            advice = "but that may be retried in the background" if is_journaled else "so repeat the call"
            error.args = (f"{cause}; the tags may not be cleared yet, {advice}",)
            error.__notes__ = []
        raise


def steps_to_clear(keys: list[str]) -> list[Step]:
    """Return the steps that overwrite the generation keys of tags. If one fails, the journal has all its keys."""
    parts = (keys[start : start + _CLEARS_PER_STEP] for start in range(0, len(keys), _CLEARS_PER_STEP))
    return [functools.partial(_clear_tags, keys=part) for part in parts]


async def _clear_tags(driver: Driver, keys: list[str]) -> None:
    """Overwrite the generation keys of tags, and their group keys in the same round trip."""
    cache = driver.cache
    ttl = cleared_seconds(cache)
    groups = tag_clears.group_keys(cache, keys)

    with suspended():
        try:
            rejected = await driver.put_many(dict.fromkeys([*groups, *keys], CLEARED), ttl)
        except CacheError:
            if not (_CacheInfo.is_fleet(cache) or _CacheInfo.has_slots(cache)):
                raise
            # The failure may be that of a group key on another shard. The journal repeats that write.
            rejected = await driver.put_many(dict.fromkeys(keys, CLEARED), ttl)

    for key in rejected:
        if key not in groups:
            await overwrite(driver, key, CLEARED)


async def tag_stamps(driver: Driver, tags: Iterable[str], *, are_known: bool = False) -> dict[str, _TagStamp]:
    """Return each tag's stamp, in few round trips. A tag whose generation key cannot be stored is left out.

    are_known: the generation keys probably exist. They are then only read, which also fills the near cache.
    """
    keys = {tag: tag_key(tag) for tag in tags}
    stamps = {key: stamp for key in keys.values() if (stamp := _DependencyOps.known_stamp(driver.cache, key))}

    for part in single_trip.in_parts([key for key in keys.values() if key not in stamps]):
        # The read at the end finds the keys that another caller has just created.
        for step in (_read, _create, _read) if are_known else (_add_on_server, _read, _create, _read):
            if unknown := [key for key in part if key not in stamps]:
                # These calls are outside any transaction.
                with contextlib.suppress(CacheError), suspended(), uncounted():
                    stamps.update((stamp.key, stamp) for stamp in await step(driver, unknown))

    await sign_again(driver, list(stamps))
    return {tag: stamps[key] for tag, key in keys.items() if key in stamps}


async def _add_on_server(driver: Driver, keys: list[str]) -> list[_TagStamp]:
    """Read generation keys and create the missing ones, if one server decides that."""
    return await driver.native(_EditOps.read_or_create, keys, "", _GenerationTtls.initial(driver.cache))


async def _read(driver: Driver, keys: list[str]) -> list[_TagStamp]:
    """Read generation keys. Those that were signed with a key that has since been dropped are cleared."""
    found = await driver.get_many(keys, "return")
    if unreadable := [key for key, (value, _) in found.items() if isinstance(value, SerializationError)]:
        await driver.put_many(dict.fromkeys(unreadable, CLEARED), cleared_seconds(driver.cache))
        found = await driver.get_many(keys)
    return [_TagStamp(key, bool(value), timestamp) for key, (value, timestamp) in found.items()]


async def _create(driver: Driver, keys: list[str]) -> list[_TagStamp]:
    """Create missing generation keys on servers. Returns the stamps of those that this call has created."""
    if not _CacheInfo.is_on_servers(driver.cache):
        return []

    created = zip(
        keys, await driver.native(_DependencyOps.create, keys, _GenerationTtls.initial(driver.cache)), strict=True
    )
    return [_TagStamp(key, False, timestamp) for key, timestamp in created if timestamp is not None]
