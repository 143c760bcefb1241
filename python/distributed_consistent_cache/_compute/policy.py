"""The caching policy of `get_or_compute` and `memoize`, parsed from their arguments, and tag-based invalidation.

Each tag has an entry of its own, such as "dcc:tag:products". Clearing the tag overwrites that entry with a newer one,
which invalidates every value that was stored with the older timestamp.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, SupportsFloat

from .._core import SerializationError, _seconds
from .._text import quoted

if TYPE_CHECKING:
    from .driver import Driver

# Stands in for an infinite `stale` period.
_STALE_SECONDS_MAX: Final = 10 * 365 * 86_400.0

# The value that `clear_tag` writes to a tag's entry. It is a str, which almost every serializer accepts.
CLEARED: Final = "cleared"

# Not the global generator: workers that share a seed would draw the same numbers.
system_random: Final = random.SystemRandom()


def tag_key(tag: str) -> str:
    """Return the key of the entry that clearing this tag overwrites."""
    if not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}; nothing was done")
    return f"dcc:tag:{tag}"


async def tag_stamp(driver: Driver, tag: str) -> tuple[bool, int]:
    """Return whether a tag's entry was last written by a clear, and its timestamp (-1 if it cannot be stored)."""
    key = tag_key(tag)
    try:
        found = await driver.get(key)
    except SerializationError:
        # The entry was signed with a key that has since been dropped.
        await driver.put(key, CLEARED, driver.cache.now(), math.inf)
        found = await driver.get(key)
    if found[1] < 0:
        await driver.compare_and_put(key, "", -1, math.inf, None)
        found = await driver.get(key)
    return bool(found[0]), found[1]


def parse_tags(tags: Any) -> tuple[str, ...]:
    """Validate a `tags` argument. Raises TypeError unless it is an iterable of str."""
    names = tuple(tags) if isinstance(tags, Iterable) and not isinstance(tags, (str, bytes)) else (None,)
    if not all(isinstance(tag, str) for tag in names):
        raise TypeError(f'tags is {quoted(tags)}, but must be strings, such as ("products",); nothing was done')
    return names


class Policy(NamedTuple):
    """When a value is computed, and how long it is stored."""

    ttl: float | None = None
    stale: float = 0.0
    refresh_ahead: float | None = None
    stale_on_error: bool = False
    timeout: float | None = None
    jitter: float = 0.0
    negative_ttl: float | None = None
    # Tags by which the value can be invalidated together with others.
    tags: tuple[str, ...] = ()
    # The key of the marker that `invalidate_all` writes before it removes entries. A value whose computation started
    # before the marker is not kept.
    cleared: str | None = None

    @classmethod
    def of(
        cls,
        ttl: Any,
        stale: Any = None,
        refresh_ahead: Any = None,
        on_error: str = "raise",
        timeout: Any = None,
        jitter: Any = 0.0,
        negative_ttl: Any = None,
        tags: Any = (),
    ) -> Policy:
        """Validate the arguments of `get_or_compute`. Raises TypeError or ValueError."""
        if on_error not in ("raise", "stale"):
            raise ValueError(f'on_error is {quoted(on_error)}, but must be "raise" or "stale"; nothing was done')
        if ttl is None and (stale is not None or refresh_ahead is not None or jitter):
            raise ValueError("stale, refresh_ahead and jitter require a ttl; nothing was done")
        if on_error == "stale" and stale is None:
            raise ValueError(
                'on_error="stale" requires stale, the seconds that a value may be used after its ttl; nothing was done'
            )
        for name, part in (("refresh_ahead", refresh_ahead), ("jitter", jitter)):
            if part is not None and not (isinstance(part, SupportsFloat) and 0 <= float(part) < 1):
                raise ValueError(
                    f"{name} is {quoted(part)}, but must be a fraction of the ttl, 0 to below 1; nothing was done"
                )
        return cls(
            None if ttl is None else _seconds("ttl", ttl),
            0.0 if stale is None else min(_seconds("stale", stale), _STALE_SECONDS_MAX),
            None if refresh_ahead is None else float(refresh_ahead),
            on_error == "stale",
            None if timeout is None else _seconds("timeout", timeout),
            float(jitter or 0),
            None if negative_ttl is None else _seconds("negative_ttl", negative_ttl),
            parse_tags(tags),
        )

    @property
    def serves_any_hit(self) -> bool:
        """Whether every hit can be returned without checking its remaining TTL."""
        return not self.stale and self.refresh_ahead is None

    def _is_negative(self, value: object) -> bool:
        """Whether negative caching applies: the value has its own TTL and no stale period."""
        return value is None and self.negative_ttl is not None

    def storage_ttl(self, value: object) -> float | None:
        """Return the TTL to store a value with, including jitter and the stale period."""
        if self._is_negative(value):
            return self.negative_ttl
        if self.ttl is None:
            return None
        return self.ttl * (1 - self.jitter * system_random.random() if self.jitter else 1) + self.stale

    def is_fresh(self, value: object, remaining: float | None) -> bool:
        """Whether a value is within its TTL. remaining: seconds until its entry expires."""
        return remaining is None or remaining > self.stale or self._is_negative(value)

    def needs_refresh(self, value: object, remaining: float | None) -> bool:
        """Whether a fresh value is old enough for refresh-ahead."""
        if remaining is None or self.refresh_ahead is None or self.ttl is None or self._is_negative(value):
            return False
        return remaining - self.stale < (1 - self.refresh_ahead) * self.ttl
