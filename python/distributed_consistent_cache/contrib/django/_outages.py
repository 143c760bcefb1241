"""Which calls of the backend wait for an unreachable server and then raise, and how. The others fall back at once.

  a session's key, in any entry of CACHES   waits, then raises
  a cached page or template fragment        falls back
  any other key                             as IGNORE_EXCEPTIONS says; by default, raises in the sessions' entry

Django deletes a visitor's cookie if the read of the session misses, so that read must outlast a stall or a failover.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.conf import settings

from ..._core import CacheError, NoLiveNodeError
from ..._options import parse_options
from .._misses import UNREACHABLE, confirm_misses
from . import _guarded as guarded
from . import _operations as operations
from ._sessions import SESSION_ENGINE, note_unreachable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

# Longer than a restart or a usual failover. A request can wait three times within a web server's usual 30 s.
_WAIT_SECONDS: Final = 8.0
# A call to a server that is marked down sends nothing, so frequent tries cost the server nothing.
_PAUSE_SECONDS: Final = 0.05

_SESSION_PREFIX: Final = "django.contrib.sessions.cache"
# These sessions are copies of database rows.
_CACHED_DB_PREFIX: Final = "django.contrib.sessions.cached_db"
_PAGE_PREFIXES: Final = ("views.decorators.cache.", "template.cache.")

# A second try would take the effect of the first for another caller's.
_NOT_REPEATABLE: Final = (
    *(operations.add, operations.incr, operations.incr_by_swap, operations.rename),
    *(guarded.add, guarded.incr, guarded.rename),
)
# The calls with which Django creates a session. There is nothing to lose yet, so they do not wait.
_CREATES_SESSION: Final = (operations.has_key, operations.add, guarded.has_key, guarded.add)


def is_strict_entry(location: object, params: Mapping[str, Any]) -> bool:
    """Return whether an entry of CACHES raises for keys that are neither sessions nor pages."""
    options = parse_options(params.get("OPTIONS", {}))
    if "ignore_exceptions" in options:
        return not options["ignore_exceptions"]

    if not settings.configured or settings.SESSION_ENGINE != SESSION_ENGINE:
        return False

    # Django does not tell a backend its alias. Of two equal entries, neither counts as that of the sessions.
    this_entry = {**params, "LOCATION": location, "BACKEND": None}
    aliases = [
        alias for alias, entry in settings.CACHES.items() if {"LOCATION": "", **entry, "BACKEND": None} == this_entry
    ]
    return aliases == [settings.SESSION_CACHE_ALIAS]


def is_strict(key: object, *, by_default: bool) -> bool:
    """Return whether a call waits and raises. key: as the caller gave it, or anything but a str for several keys."""
    if by_default:
        return not (isinstance(key, str) and key.startswith(_PAGE_PREFIXES))
    return _is_session(key)


def _is_session(key: object) -> bool:
    return isinstance(key, str) and key.startswith(_SESSION_PREFIX) and not key.startswith(_CACHED_DB_PREFIX)


class MissConfirmingCache:
    """A cache whose `get_many`, with which the operations read, raises for a key that it cannot reach."""

    def __init__(self, cache: operations.AnyCache) -> None:
        self._cache = cache
        self.driver = operations.driver_of(cache)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)

    async def get_many(self, keys: Iterable[str], **options: Any) -> dict[str, Any]:
        read = functools.partial(self._cache.get_many, **options)
        found: dict[str, Any] = await read(keys)
        missed = [key for key in keys if key not in found]
        return found | await confirm_misses(self.driver, missed, read)


async def get_after_miss(cache: MissConfirmingCache, key: str, default: Any) -> Any:
    """The operation that continues a `get` that has missed or failed."""
    found = await confirm_misses(cache.driver, [key], cache.driver.get_many)
    return found[key][0] if found else default


class Failure(NamedTuple):
    """The first try of a call, which the backend has made by itself."""

    started_at: float
    error: CacheError


async def run_strictly(
    cache: operations.AnyCache, call: operations.Call, key: object, first_failure: Failure | None
) -> Any:
    """Run a call until its server answers. Raises its last error when the time is up."""
    operation, args, _ = call
    confirming = MissConfirmingCache(cache)
    # After a QuorumError, the server may have applied the write.
    retry_on = NoLiveNodeError if operation in _NOT_REPEATABLE else UNREACHABLE
    wait_seconds = 0.0 if operation in _CREATES_SESSION and _is_session(key) else _WAIT_SECONDS

    started_at = time.monotonic() if first_failure is None else first_failure.started_at
    slept_seconds = 0.0
    while True:
        try:
            if first_failure is not None:
                raise first_failure.error
            return await operation(confirming, *args)
        except retry_on as error:
            # A test may have frozen the clock.
            if max(time.monotonic() - started_at, slept_seconds) >= wait_seconds:
                note_unreachable(error)
                raise

        await confirming.driver.pause(_PAUSE_SECONDS)
        first_failure = None
        slept_seconds += _PAUSE_SECONDS
