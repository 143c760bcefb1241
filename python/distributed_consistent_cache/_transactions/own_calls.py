"""What the current thread or task has recently done to tracked caches: its deletes, and its misses.

Used by `view.py` and `writes.py`. With a `lag`, a put must not lose to a delete that the caller made before its
transaction. An `add` after a miss and a query is a fill, not a lock.

Invariant: a context that was copied from this one sees its deletes so far, but not the later ones, and adds none.
"""

from __future__ import annotations

import dataclasses
import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final

from .._base.context import Ownership, context_variable

if TYPE_CHECKING:
    from collections.abc import Iterable
    from contextvars import ContextVar

    from .._core import Cache

# A session that is never closed makes deletes without end, and none gets too old to matter.
_DELETES_MAX: Final = 100_000
# A fill may miss other keys before it adds its own.
_MISSES_MAX: Final = 16


class DeleteLog:
    """A timestamp just after each delete from one cache, oldest first."""

    def __init__(self) -> None:
        self._keys: OrderedDict[str, int] = OrderedDict()
        self._prefixes: OrderedDict[str, int] = OrderedDict()

    def add(self, names: Iterable[str], now: int, *, are_prefixes: bool, oldest: int = 0) -> None:
        """Record deletes, and drop those from before `oldest`."""
        times = self._prefixes if are_prefixes else self._keys
        for name in names:
            times[name] = now
            times.move_to_end(name)
        while times and (len(times) > _DELETES_MAX or next(iter(times.values())) < oldest):
            times.popitem(last=False)

    def last(self, key: str, latest: float = math.inf) -> int:
        """Return the time of the last delete or clear of a key up to `latest`, or -1."""
        clears = [deleted_at for prefix, deleted_at in list(self._prefixes.items()) if key.startswith(prefix)]
        return max(
            (deleted_at for deleted_at in (self._keys.get(key, -1), *clears) if deleted_at <= latest), default=-1
        )

    def until(self, latest: int) -> DeleteLog:
        """Return a copy without the deletes after `latest`."""
        copy = DeleteLog()
        copy._keys.update((key, time) for key, time in list(self._keys.items()) if time <= latest)
        copy._prefixes.update((prefix, time) for prefix, time in list(self._prefixes.items()) if time <= latest)
        return copy


class _Logs(Ownership):
    """The logs of one context, by the cache's `id`. Contexts that were copied from it only read them."""

    def __init__(self, by_cache: dict[int, DeleteLog]) -> None:
        super().__init__()
        self.by_cache = by_cache


@dataclasses.dataclass(slots=True, eq=False)
class _Miss:
    keys: set[str]
    has_queried: bool = False


# The logs, and the time of the last entry that this context may see.
deletes: Final[ContextVar[tuple[_Logs | None, int]]] = context_variable("dcc_deletes", default=(None, -1))
_misses: Final[ContextVar[tuple[_Miss, ...]]] = context_variable("dcc_misses", default=())


def note_deletes(cache: Cache[Any], names: Iterable[str], now: int, oldest: int, *, are_prefixes: bool) -> None:
    """Record deletes that have just been made. oldest: the timestamp before which no delete matters any more."""
    logs, latest = deletes.get()
    if logs is None or not logs.is_own():
        inherited = [] if logs is None else list(logs.by_cache.items())
        logs = _Logs({cache_id: log.until(latest) for cache_id, log in inherited})

    deletes.set((logs, max(latest, now)))
    log = logs.by_cache.setdefault(id(cache), DeleteLog())
    log.add(names, now, are_prefixes=are_prefixes, oldest=oldest)


def last_delete(cache: Cache[Any], key: str) -> int:
    """Return a timestamp just after the caller's last delete or clear of a key, or -1."""
    logs, latest = deletes.get()
    log = None if logs is None else logs.by_cache.get(id(cache))
    return -1 if log is None else log.last(key, latest)


def note_misses(keys: Iterable[str]) -> None:
    """Record that the caller has read keys and may not have found them."""
    _misses.set((_Miss(set(keys)), *_misses.get()[: _MISSES_MAX - 1]))


def note_miss(key: str) -> None:
    """`note_misses` for one key."""
    note_misses((key,))


def note_query() -> None:
    """Record that the caller reads from the database."""
    for miss in _misses.get():
        miss.has_queried = True


def take_fill(key: str) -> bool:
    """Return whether the caller has missed this key and then queried the database. That counts for one `add`."""
    misses = [miss for miss in _misses.get() if key in miss.keys]
    for miss in misses:
        miss.keys.discard(key)
    return any(miss.has_queried for miss in misses)


def reset(**_: Any) -> None:
    """Drop all records, because the thread now serves another request."""
    deletes.set((None, -1))
    _misses.set(())
