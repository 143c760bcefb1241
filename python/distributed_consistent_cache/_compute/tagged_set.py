"""`set` with tags. Only a computed result can have tags, so the value is stored as one, as `prime` stores it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .._base import misses
from .._base.text import type_name
from .._core import _FillOps, _seconds, _SerializedOnce, _Verdict
from .._operations import guarded_sets
from .._operations.generations import Purpose, find_path
from .overwrite import replace_result
from .policy import Policy

if TYPE_CHECKING:
    from .._drivers.driver import Driver


async def set_tagged(
    driver: Driver, names: misses.Names, key: str, value: Any, ttl: Any, tags: tuple[str, ...]
) -> bool:
    """See `Cache.set`. names: those of the namespace."""
    if not isinstance(key, str):
        raise TypeError(f"key must be str, not {type_name(key)}; nothing was done")

    cache = driver.cache
    seconds = None if ttl is None else _seconds("ttl", ttl)
    serialized = _SerializedOnce(value)
    # A fill would only log this error, and only after it has removed the old value.
    _FillOps.serialize(cache, serialized)

    path = await find_path(driver, names, Purpose.INVALIDATE)
    if cache._guards_sets and (missed := misses.misses_among(cache, names, [key])):
        verdicts = await guarded_sets.decide(driver, path, {key: serialized}, missed, ttl, may_store=False)
        misses.forget_miss(cache, key, names)
        if verdicts[key] == _Verdict.LOST:
            return False

    return await replace_result(driver, path.prefix + key, serialized, Policy(ttl=seconds, tags=tags, path=path))
