"""The times of the latest clears of tags, which let a result with a new tag from `add_tags` be stored.

Such a tag is named only after the source was read. If it has no generation key by then, a clear during the computation
may have been evicted. So on servers each clear also overwrites one of a fixed number of *group keys*, chosen by the
tag's hash. In the process, one timestamp stands for all tags.

Invariant: a group key that is older than a computation shows that none of its tags was cleared since. A missing one
shows nothing.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Final

from .._core import CacheError, _CacheInfo, _DependencyOps

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .._core import Cache
    from .._drivers.driver import Driver

# Every release leaves keys with the prefix of functions out of iteration, counts and statistics.
_GROUP_KEYS: Final = [f"dcc:tag:dcc:function:clears:{number}" for number in range(16)]

# The TTL of a group key that no clear has written.
_GROUP_SECONDS: Final = 86_400.0


def _group_of(generation_key: str) -> int:
    return zlib.crc32(generation_key.encode()) % len(_GROUP_KEYS)


def group_keys(cache: Cache[Any], generation_keys: Iterable[str]) -> list[str]:
    """Return the keys to overwrite along with the generation keys of these tags."""
    groups = set(map(_group_of, generation_keys)) if _CacheInfo.is_on_servers(cache) else ()
    return [_GROUP_KEYS[group] for group in groups]


async def may_have_been_cleared(driver: Driver, generation_keys: list[str], since: int) -> bool:
    """Return whether a tag may have been cleared since a timestamp. Call it after reading its generation key."""
    if not _CacheInfo.is_on_servers(driver.cache):
        # `_Fills.doubtful` has compared the timestamp that stands for all tags.
        return True

    # All are read, so that a full server keeps them, and only one computation finds them missing.
    try:
        timestamps = await driver.native(_DependencyOps.current_generations, _GROUP_KEYS, _GROUP_SECONDS)
    except CacheError:
        return True

    last_clears = (timestamps[_group_of(key)] for key in generation_keys)
    return any(timestamp is None or timestamp >= since for timestamp in last_clears)
