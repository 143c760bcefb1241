"""Which calls of the backend wait for an unreachable server, and which raise. `contrib/_stalls.py` defines a stall.

                                      in a stall    in an outage
  a call of the session engine        waits         waits, then raises
  a cached page or template fragment  falls back    falls back
  any other call                      waits         as IGNORE_EXCEPTIONS says; by default, raises in the sessions' entry

Django deletes a visitor's cookie if the read of the session misses, so that read must outlast a failover too.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings

from ..._base.options import parse_options
from ..._core import NoLiveNodeError
from .._misses import UNREACHABLE, confirm_misses
from .._stalls import Failure, Stalls, Wait
from . import _guarded as guarded
from . import _operations as operations
from ._sessions import SESSION_ENGINE, is_session_call, note_unreachable

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

# Longer than a restart or a usual failover. A request can wait three times within a web server's usual 30 s.
_WAIT_SECONDS: Final = 8.0

# Django's own keys for pages and template fragments.
_PAGE_PREFIXES: Final = ("views.decorators.cache.", "template.cache.")

# A second try would take the effect of the first for another caller's.
_NOT_REPEATABLE: Final = (
    *(operations.add, operations.incr, operations.incr_by_swap, operations.rename),
    *(guarded.add, guarded.incr, guarded.rename),
)
_INCREMENTS: Final = (operations.incr, operations.incr_by_swap, guarded.incr)
_SETS: Final = (operations.put, guarded.put)
_BULK_SETS: Final = (operations.put_many, guarded.put_many)
_DELETES: Final = (operations.delete, operations.delete_many, operations.clear, guarded.delete, guarded.delete_many)
# The calls with which Django creates a session. There is nothing to lose yet, so they wait only in a stall.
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
    """Return whether a call raises in an outage. key: as the caller gave it, or anything but a str for several keys."""
    return (by_default and not _is_page(key)) or is_session_call()


def _is_page(key: object) -> bool:
    return isinstance(key, str) and key.startswith(_PAGE_PREFIXES)


class WaitingCache:
    """A cache for the operations, whose reads do not take a silent server for a miss."""

    def __init__(self, cache: operations.AnyCache, wait: Wait) -> None:
        self._cache = cache
        self.cache = cache.cache
        self.driver = wait.driver
        self.wait = wait

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)

    async def get_many(self, keys: Collection[str], **options: Any) -> dict[str, Any]:
        stalls = self.wait.stalls
        failed_reads = stalls.failed_reads
        found: dict[str, Any] = await self._cache.get_many(keys, **options)
        stalls.note_reads(self.cache, (), found)
        if len(found) == len(keys) or not stalls.is_miss_in_doubt(self.cache, failed_reads):
            return found

        read = functools.partial(self._cache.get_many, **options)
        missed = [key for key in keys if key not in found]
        return found | await self.wait.recheck(missed, functools.partial(confirm_misses, self.driver, read=read))

    async def ttl(self, key: str) -> float | None:
        failed_reads = self.wait.stalls.failed_reads
        ttl = await self._cache.ttl(key)

        if ttl == operations.MISS and await self._was_false_miss(key, failed_reads):
            return await self._cache.ttl(key)
        return ttl

    async def touch(self, key: str, ttl: float) -> bool:
        failed_reads = self.wait.stalls.failed_reads
        if await self._cache.touch(key, ttl):
            return True

        if await self._was_false_miss(key, failed_reads):
            raise NoLiveNodeError("the cache server did not answer, so the key may have its old TTL; try again")
        return False

    async def _was_false_miss(self, key: str, failed_reads_before: int) -> bool:
        is_in_doubt = self.wait.stalls.is_miss_in_doubt(self.cache, failed_reads_before)
        return is_in_doubt and bool(await self.wait.recheck([key], self.confirm))

    async def confirm(self, keys: list[str]) -> dict[str, Any]:
        """See `confirm_misses`."""
        return await confirm_misses(self.driver, keys, self.driver.get_many)


async def get_after_miss(cache: WaitingCache, key: str, default: Any) -> Any:
    """The operation that continues a `get` whose miss is in doubt."""
    found = await cache.wait.recheck([key], cache.confirm)
    return found[key][0] if found else default


async def run_waiting(
    cache: operations.AnyCache,
    stalls: Stalls,
    call: operations.Call,
    key: object,
    first_failure: Failure | None,
    *,
    raises: bool,
) -> Any:
    """Run a call until its server answers. Raises its last error when the time is up. raises: see `is_strict`."""
    outage_seconds = None
    if raises:
        outage_seconds = 0.0 if call.operation in _CREATES_SESSION and is_session_call() else _WAIT_SECONDS
    is_page = _is_page(key) and call.operation not in _DELETES
    wait = Wait(operations.driver_of(cache), stalls, is_page=is_page, outage_seconds=outage_seconds)

    try:
        return await _run(WaitingCache(cache, wait), call, first_failure)
    except UNREACHABLE as error:
        if raises:
            note_unreachable(error)
        elif call.operation in _INCREMENTS:
            # The caller gets the ValueError of an absent key.
            wait.note_false_misses(call.args[:1])
        raise


async def _run(cache: WaitingCache, call: operations.Call, first_failure: Failure | None) -> Any:
    operation, args, _ = call
    wait = cache.wait
    attempt = functools.partial(operation, cache, *args)

    # With a TTL of 0 or less, a set is a delete.
    if operation in _SETS:
        full_key, _, ttl = args
        if ttl > 0 and await wait.sets_to_skip([full_key], cache.confirm):
            return False
    elif operation in _BULK_SETS:
        items, names, ttl = args
        if ttl > 0 and (skipped := await wait.sets_to_skip(items, cache.confirm)):
            rest = {key: value for key, value in items.items() if key not in skipped}
            rejected = await wait.write(functools.partial(operation, cache, rest, names, ttl), None)
            return rejected + [names[key] for key in items if key in skipped]
    elif operation not in _DELETES:
        return await wait.run(attempt, is_repeatable=operation not in _NOT_REPEATABLE, first_failure=first_failure)

    return await wait.write(attempt, args[0] if args else None, first_failure)
