"""How a value is to be computed and kept, as the arguments of `get_or_compute` and `memoize` say; and its tags.

tags=("products",)  ->  an entry for each: "dcc:tag:products"  ->  who clears the tag replaces it, by a newer one
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, SupportsFloat

from .._core import SerializationError, _seconds
from .._text import quoted

if TYPE_CHECKING:
    from .driver import Face

# For ever, for what is kept beyond its ttl.
_STALE_SECONDS_MAX: Final = 10 * 365 * 86_400.0

# What a clear writes into the entry of a tag. It is text, which nearly every serializer takes.
CLEARED: Final = "cleared"

# Not the program's own: workers that all have one seed would draw the same.
chance: Final = random.SystemRandom()


def key_of_tag(tag: str) -> str:
    """Return the key of the entry that a clear of this tag replaces."""
    if not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}; nothing was done")
    return f"dcc:tag:{tag}"


async def stamp_of(face: Face, tag: str) -> tuple[bool, int]:
    """Return whether the last to write the entry of a tag was a clear, and its timestamp: -1 if nobody can keep one."""
    key = key_of_tag(tag)
    try:
        found = await face.get(key)
    except SerializationError:
        # It was signed with a key that is dropped.
        await face.put(key, CLEARED, face.cache.now(), math.inf)
        found = await face.get(key)
    if found[1] < 0:
        await face.compare_and_put(key, "", -1, math.inf, None)
        found = await face.get(key)
    return bool(found[0]), found[1]


def names_of(tags: Any) -> tuple[str, ...]:
    """Check what was given as tags. Raises TypeError: nothing was done."""
    names = tuple(tags) if isinstance(tags, Iterable) and not isinstance(tags, (str, bytes)) else (None,)
    if not all(isinstance(tag, str) for tag in names):
        raise TypeError(f'tags is {quoted(tags)}, but must be names, as ("products",); nothing was done')
    return names


class Plan(NamedTuple):
    """How a value is computed and kept."""

    ttl: float | None = None
    stale: float = 0.0
    refresh_ahead: float | None = None
    or_stale: bool = False
    timeout: float | None = None
    jitter: float = 0.0
    negative_ttl: float | None = None
    # Names by which the value is cleared with others.
    tags: tuple[str, ...] = ()
    # A key that is put before many others are removed: what was computed from before is not kept.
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
    ) -> Plan:
        """Check the arguments of `get_or_compute`. Raises TypeError or ValueError: nothing was done."""
        if on_error not in ("raise", "stale"):
            raise ValueError(f'on_error is {quoted(on_error)}, but must be "raise" or "stale"; nothing was done')
        if ttl is None and (stale is not None or refresh_ahead is not None or jitter):
            raise ValueError("stale, refresh_ahead and jitter go with a ttl; nothing was done")
        if on_error == "stale" and stale is None:
            raise ValueError(
                'on_error="stale" goes with stale, the seconds that a value may be used after its ttl; nothing was done'
            )
        for name, part in (("refresh_ahead", refresh_ahead), ("jitter", jitter)):
            if part is not None and not (isinstance(part, SupportsFloat) and 0 <= float(part) < 1):
                raise ValueError(
                    f"{name} is {quoted(part)}, but must be a part of the ttl: from 0 to below 1; nothing was done"
                )
        return cls(
            None if ttl is None else _seconds("ttl", ttl),
            0.0 if stale is None else min(_seconds("stale", stale), _STALE_SECONDS_MAX),
            None if refresh_ahead is None else float(refresh_ahead),
            on_error == "stale",
            None if timeout is None else _seconds("timeout", timeout),
            float(jitter or 0),
            None if negative_ttl is None else _seconds("negative_ttl", negative_ttl),
            names_of(tags),
        )

    @property
    def is_plain(self) -> bool:
        """Whatever lives is an answer."""
        return not self.stale and self.refresh_ahead is None

    def _is_negative(self, value: object) -> bool:
        """Whether it has a ttl of its own, and nothing after that."""
        return value is None and self.negative_ttl is not None

    def lifetime(self, value: object) -> float | None:
        """How long a value is kept."""
        if self._is_negative(value):
            return self.negative_ttl
        if self.ttl is None:
            return None
        return self.ttl * (1 - self.jitter * chance.random() if self.jitter else 1) + self.stale

    def is_fresh(self, value: object, left: float | None) -> bool:
        """Whether the ttl of a value goes on, which the cache keeps for so many seconds yet."""
        return left is None or left > self.stale or self._is_negative(value)

    def is_due(self, value: object, left: float | None) -> bool:
        """Whether a value whose ttl goes on is to be computed anew."""
        if left is None or self.refresh_ahead is None or self.ttl is None or self._is_negative(value):
            return False
        return left - self.stale < (1 - self.refresh_ahead) * self.ttl
