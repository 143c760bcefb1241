"""The backend's `get_or_set`, which adds stampede protection to Django's."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.exceptions import SynchronousOnlyOperation
from django.db.models import Model, QuerySet
from django.db.models.query import RawQuerySet

from ... import _core
from ..._base import misses
from ..._base.counting import uncounted
from ..._compute.get_or_compute import resume
from ..._compute.resources import may_hold
from ..._compute.usual_miss import recipe_of
from ..._core import CacheError, _ComputeOps, _NoHit
from ..._drivers.runner import run_async
from ..._drivers.sync_driver import SyncDriver, run_sync
from ..._transactions.view import own_put
from ._call_runner import MISSED, _CallRunner
from ._full_keys import _FullKeys
from ._operations import Call, Operations

if TYPE_CHECKING:
    from collections.abc import Callable


class _GetOrSet(_FullKeys, _CallRunner):
    def get_or_set(self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """Like Django's. A callable `default` has stampede protection: concurrent misses of one key call it once."""
        full_key = self.make_and_validate_key(key, version=version)
        ttl = self._ttl(timeout)
        self._forget_miss(full_key)
        if not callable(default) and _is_constant(default):
            return self._run(Call(Operations.get_or_add, (full_key, default, ttl), default), key)

        factory = default if callable(default) else lambda: default
        try:
            cache = self._shared.cache()
        except CacheError as error:
            self._shared.record_failure(error)
            return factory()

        if ttl <= 0 or (type(cache) is not _core.Cache and own_put(cache, full_key)):
            found = self._read(full_key)
            return factory() if found is MISSED else found

        found = _ComputeOps.find_fresh(cache, full_key, ttl, None, None, None)
        is_miss = type(found) is _NoHit and isinstance(full_key, str)
        if is_miss and (recipe := recipe_of(cache, (("ttl", type(ttl), ttl),))) is not None:
            found = _ComputeOps.lead_miss(cache, full_key, factory, found, recipe)
        if type(found) is not _NoHit:
            return found

        return run_sync(resume(SyncDriver(cache), full_key, factory, found, {"ttl": ttl}))

    async def aget_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """See `get_or_set`. `default` may also be a coroutine function."""
        full_key = self.make_and_validate_key(key, version=version)
        ttl = self._ttl(timeout)
        self._forget_miss(full_key)
        if not callable(default) and _is_constant(default):
            return await self._run_async(Call(Operations.get_or_add, (full_key, default, ttl), default), key)

        factory = default if callable(default) else lambda: default
        try:
            cache = self._shared.async_cache or await self._open_async_cache()
        except CacheError as error:
            self._shared.record_failure(error)
            return await _value_of(factory)

        if ttl <= 0 or own_put(cache.cache, full_key):
            found = await self._read_async(full_key)
            return await _value_of(factory) if found is MISSED else found

        try:
            found = _ComputeOps.find_fresh(cache.cache, full_key, ttl, None, None, None)
            if type(found) is _NoHit:
                found = await run_async(resume(cache._driver(), full_key, factory, found, {"ttl": ttl}))
        except SynchronousOnlyOperation:
            # Unpickling may query the database. If the key has no value, the error is the factory's.
            with uncounted():
                if (found := await self._read_async(full_key)) is MISSED:
                    raise
        return found

    def _forget_miss(self, full_key: str) -> None:
        if (cache := self._shared.open_cache) is not None:
            misses.forget_miss(cache, full_key)


async def _value_of(factory: Callable[[], Any]) -> Any:
    value = factory()
    return await value if inspect.isawaitable(value) else value


def _is_constant(default: Any) -> bool:
    """Return whether a default that is not callable is a plain value. Querysets and rows count as computed results."""
    if inspect.isawaitable(default):
        return False
    return not may_hold([default], lambda part: isinstance(part, Model | QuerySet | RawQuerySet))
