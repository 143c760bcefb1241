"""A cache as the caller's open transactions see it. Nothing here does I/O, so `Cache` and `AsyncCache` share it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .changes import Put
from .state import _transactions, open_for

if TYPE_CHECKING:
    from collections.abc import Callable

    from .._core import Cache

MISS: Final = -1
_KEY_BYTES_MAX: Final = 65_535


def is_key(key: object) -> bool:
    """Return whether the cache accepts this key."""
    return isinstance(key, str) and len(key.encode()) <= _KEY_BYTES_MAX


def is_hidden(cache: Cache[Any], key: object) -> bool:
    """Return whether the caller has changed a key, so that it must see `own_put` instead of the cache's value."""
    for one in _transactions.get():
        changes = one.changes.get(cache)
        if changes is not None and isinstance(key, str) and changes.hides(key) and one.is_running():
            return True
    return False


def own_put(cache: Cache[Any], key: str) -> Put | None:
    """Return the caller's deferred put of a key, unless it has removed the key since."""
    for one in open_for(cache):
        if cache in one.changes and key in one.changes[cache].keys:
            return one.changes[cache].keys[key]
    return None


def changed_keys(cache: Cache[Any]) -> set[str]:
    """Return the keys that the caller has put or removed."""
    return {key for one in open_for(cache) if cache in one.changes for key in one.changes[cache].keys}


def own_entry(cache: Cache[Any], key: str, default: Any) -> tuple[Any, int]:
    """Return the result of `get` for a hidden key."""
    put = own_put(cache, key)
    return (default, MISS) if put is None else (put.load(), put.timestamp)


def with_own_changes(cache: Cache[Any], keys: list[str], found: dict[str, Any]) -> dict[str, Any]:
    """Apply the caller's changes to the result of `get_many`."""
    entries = ((key, own_entry(cache, key, None) if is_hidden(cache, key) else found.get(key)) for key in keys)
    return {key: entry for key, entry in entries if entry is not None and entry[1] != MISS}


def defer_put(cache: Cache[Any], key: str, load: Callable[[], Any], timestamp: int | None, ttl: float | None) -> None:
    """Record a put. Like a fill, it loses to every invalidation since the oldest open transaction began."""
    transactions, now, earlier = open_for(cache), cache.now(), own_put(cache, key)
    all_changes = [one.changes_of(cache) for one in transactions]
    as_of = min((one.as_of(cache) for one in transactions), default=now)
    if any(key in changes.swapped for changes in all_changes):
        # It must not lose to the caller's own `add`.
        as_of = now
    elif earlier is not None and not earlier.has_own_timestamp:
        as_of = max(as_of, earlier.timestamp)
    if timestamp is not None:
        as_of = min(as_of, timestamp) if timestamp <= now else timestamp
    put = Put(key, load, ttl, as_of, timestamp is not None, len(transactions))
    put.is_discarded = any(key.startswith(changes.outdated) for changes in all_changes)
    for changes in all_changes:
        changes.change(key, put)


def note_remove(cache: Cache[Any], key: str) -> bool:
    """Record a remove, to be repeated. Returns whether it discards a deferred put."""
    transactions = open_for(cache)
    if not transactions or not is_key(key):
        return False
    had_put = own_put(cache, key) is not None
    for one in transactions:
        one.changes_of(cache).change(key, None)
    return had_put


def note_swap(cache: Cache[Any], key: str) -> Put | None:
    """Record a compare-and-swap. Returns the deferred put that it applies to, or None if it applies to the cache."""
    transactions = open_for(cache)
    if not transactions or not is_key(key):
        return None
    if (put := own_put(cache, key)) is None:
        for one in transactions:
            one.changes_of(cache).swapped.add(key)
    return put


def note_clear(cache: Cache[Any], prefix: str) -> None:
    """Record that the caller has invalidated all keys with this prefix."""
    for one in open_for(cache):
        one.changes_of(cache).clear(prefix)


def note_namespace(cache: Cache[Any], prefix: str, cleared: int) -> None:
    """Record when a namespace was last cleared, so that no put from an older snapshot gets into it."""
    for one in open_for(cache):
        if cleared >= one.as_of(cache):
            changes = one.changes_of(cache)
            changes.outdated = tuple({*changes.outdated, prefix})
