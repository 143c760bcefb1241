"""Tells "absent" from "unreachable", where a false miss does harm: for sessions, task results and `replace`.

A read reports a miss while its server is down. So a miss is confirmed by a second request, which fails instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .._base.counting import uncounted
from .._core import CacheError, NoLiveNodeError, QuorumError, _GuardOps, _StallOps

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._core import Cache, ServerStatus
    from .._drivers.driver import Driver

# The errors of a call that may succeed when its server answers again.
UNREACHABLE: Final = (NoLiveNodeError, QuorumError)
# The most reads of a stored key, while reads keep failing. A server that pauses writes can answer one read and time out
# on the next. The failures may also be those of other threads, so the last try treats a missing value as expired.
READS_MAX: Final = 4


async def confirm_misses(
    driver: Driver, keys: list[str], read: Callable[[list[str]], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    """Check keys that a read has missed. Returns what `read` finds for those that have a value after all.

    Raises NoLiveNodeError if the server of a key does not answer, or withholds its value for now.
    """
    stored = await _stored_keys(driver, keys)
    if not stored:
        return {}

    found: dict[str, Any] = {}
    for _ in range(READS_MAX):
        is_recovering = _is_recovering(driver.cache)
        failed_reads = _StallOps.failed_reads(driver.cache)
        with uncounted():
            found |= await read(stored)

        # Such a value has expired, unless its server is not trusted yet or has failed again.
        stored = await _stored_keys(driver, [key for key in stored if key not in found])
        if stored and is_recovering:
            raise NoLiveNodeError("the cache server is recovering, so the key's value cannot be read yet; try again")
        if not stored or _StallOps.failed_reads(driver.cache) == failed_reads:
            break
    return found


def unanswered(cache: Cache[Any]) -> NoLiveNodeError:
    """Return the error for a miss that no server has confirmed."""
    servers = _servers(cache)
    urls = ", ".join(server.url for server in servers if server.state == "down" or len(servers) == 1)
    down = f" (down: {urls})" if urls else ""
    return NoLiveNodeError(
        f"the key's server does not answer{down}, so it is unknown whether the key has a value; nothing was written. "
        "Try again when it is back"
    )


def _is_recovering(cache: Cache[Any]) -> bool:
    return any(server.state not in {"live", "down"} for server in _servers(cache))


def _servers(cache: Cache[Any]) -> list[ServerStatus]:
    try:
        return cache.servers()
    except CacheError:
        # An in-process cache has no servers.
        return []


async def _stored_keys(driver: Driver, keys: list[str]) -> list[str]:
    """Return the keys whose last write was a put."""
    if not keys:
        return []

    try:
        history = await driver.native(_GuardOps.last_writes, keys)
    except NoLiveNodeError:
        raise unanswered(driver.cache) from None
    return [key for key, last in zip(keys, history.writes, strict=True) if last.timestamp >= 0 and not last.is_remove]
