"""What the current thread or task has recently done to tracked caches: its deletes, and its last miss.

Used by `writes.py`. A put must not lose to the caller's own delete, and an `add` after a miss and a query is a fill.

Invariant: a context that was copied from this one sees its deletes so far, but not the later ones, and adds none.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .._context import context_variable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .._core import Cache

_Times: TypeAlias = "OrderedDict[tuple[int, str], int]"

# Beside a session that is never closed, no delete gets too old to matter.
_DELETES_MAX: Final = 100_000

_probe: Final[ContextVar[None]] = ContextVar("dcc_deletes_probe")


class _Log:
    """The deletes of one context. Contexts that were copied from it only read them."""

    def __init__(self) -> None:
        # A timestamp just after each delete, oldest first, by the cache's `id` and the key or prefix.
        self.keys: _Times = OrderedDict()
        self.prefixes: _Times = OrderedDict()
        self._token = _probe.set(None)

    def is_own(self) -> bool:
        """Return whether the current context made it. A token works only in that context."""
        try:
            _probe.reset(self._token)
        except (ValueError, RuntimeError):
            return False
        self._token = _probe.set(None)
        return True


@dataclasses.dataclass(slots=True)
class _Miss:
    key: str
    has_queried: bool = False


# The log, and the time of the last entry that this context may see.
deletes: Final[ContextVar[tuple[_Log | None, int]]] = context_variable("dcc_deletes", default=(None, -1))
_last_miss: Final[ContextVar[_Miss | None]] = context_variable("dcc_last_miss", default=None)


def note_deletes(cache: Cache[Any], names: Iterable[str], oldest: int, *, are_prefixes: bool = False) -> None:
    """Record deletes that have just been made. oldest: the timestamp before which no delete matters any more."""
    (log, latest), now = deletes.get(), cache.now()
    if log is None or not log.is_own():
        inherited, log = log or _Log(), _Log()
        log.keys.update(item for item in list(inherited.keys.items()) if item[1] <= latest)
        log.prefixes.update(item for item in list(inherited.prefixes.items()) if item[1] <= latest)
    deletes.set((log, max(latest, now)))
    times = log.prefixes if are_prefixes else log.keys
    for name in names:
        times[id(cache), name] = now
        times.move_to_end((id(cache), name))
    while times:
        (owner, _), timestamp = next(iter(times.items()))
        if len(times) <= _DELETES_MAX and (owner != id(cache) or timestamp >= oldest):
            break
        times.popitem(last=False)


def last_delete(cache: Cache[Any], key: str) -> int:
    """Return a timestamp just after the caller's last delete or clear of a key, or -1."""
    log, latest = deletes.get()
    if log is None:
        return -1
    clears = [at for (owner, prefix), at in list(log.prefixes.items()) if owner == id(cache) and key.startswith(prefix)]
    return max((at for at in (log.keys.get((id(cache), key), -1), *clears) if at <= latest), default=-1)


def note_miss(key: str) -> None:
    """Record that the caller has read a key and may not have found it."""
    _last_miss.set(_Miss(key))


def note_query() -> None:
    """Record that the caller reads from the database."""
    if (miss := _last_miss.get()) is not None:
        miss.has_queried = True


def take_fill(key: str) -> bool:
    """Return whether the caller's last miss was of this key, and it has queried the database since. Ends that miss."""
    if (miss := _last_miss.get()) is None or miss.key != key:
        return False
    _last_miss.set(None)
    return miss.has_queried


def reset(**_: Any) -> None:
    """Drop all records, because the thread now serves another request."""
    deletes.set((None, -1))
    _last_miss.set(None)
