"""The caching policy of `get_or_compute` and `memoize`, parsed from their arguments."""

from __future__ import annotations

import functools
import os
import random
from collections.abc import Iterable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._base.hints import missing_ttl
from .._base.iterables import items_of
from .._base.text import quoted, type_name
from .._core import _seconds
from .._keys.marks import unmarked
from .._operations.generation_keys import stored_tag
from .._operations.generations import Path

if TYPE_CHECKING:
    from collections.abc import Callable

# Stands in for an infinite `stale` period.
_STALE_SECONDS_MAX: Final = 10 * 365 * 86_400.0

# As `ttl`, `stale` and `refresh_ahead`, this makes the native hit path leave every hit to Python code.
NEVER_FRESH: Final = (None, 1.0, None)


class _TtlFunction:
    """Stands for every TTL function among options that are validated once."""

    def __call__(self, _: object) -> None:
        pass


_any_ttl_function: Final = _TtlFunction()

# Options of these classes are immutable, and keep no object of the program alive.
_PLAIN_OPTIONS: Final = frozenset({type(None), bool, int, float, str, timedelta, _TtlFunction})

# Not the global generator: workers that share a seed would draw the same numbers.
system_random: Final = random.SystemRandom()


def parse_tags(tags: Any) -> tuple[str, ...]:
    """Return the stored names of a `tags` argument. Raises TypeError unless it is an iterable of str."""
    # An error shows only types, because a tags function may return the arguments of a memoized call.
    expected = 'but must be strings, such as ("products",); nothing was done'
    if type(tags) is not list and type(tags) is not tuple:
        if not isinstance(tags, Iterable) or isinstance(tags, (str, bytes)):
            raise TypeError(f"tags is of type {type_name(tags)}, {expected}")
        tags = items_of("tags", tags)

    try:
        return tuple(map(stored_tag, tags))
    except TypeError:
        wrong = next((tag for tag in tags if not isinstance(tag, str)), None)
        raise TypeError(f"tags is a collection with an item of type {type_name(wrong)}, {expected}") from None


def seconds_or_zero(name: str, duration: Any) -> float:
    """Validate a duration that may be 0. Raises TypeError or ValueError."""
    is_zero = not isinstance(duration, bool) and duration in (0, timedelta(0))
    if is_zero:
        return 0.0

    try:
        return _seconds(name, duration)
    except ValueError:
        raise ValueError(
            f"{name} is {quoted(duration)}, but must be from 0 seconds to 100 years, or math.inf; nothing was done"
        ) from None


def _has_passed(duration: Any) -> bool:
    """Return whether a number or a timedelta is below 0."""
    try:
        return bool(duration < (timedelta(0) if isinstance(duration, timedelta) else 0))
    except (TypeError, ValueError, ArithmeticError):
        return False


def _check_background(background: Any, *, has_refresh: bool) -> None:
    if background is not None and not isinstance(background, bool):
        raise TypeError(f"background must be a bool or None, not {type_name(background)}; nothing was done")
    if background and not has_refresh:
        raise ValueError("background=True requires soft_timeout or refresh_ahead; nothing was done")


class Policy(NamedTuple):
    """When a value is computed, and how long it is stored."""

    # Seconds, None for the cache's default, or a function of the value that returns one of those or 0.
    ttl: float | Callable[[Any], Any] | None = None
    stale: float = 0.0
    refresh_ahead: float | None = None
    stale_on_error: bool = False
    timeout: float | None = None
    jitter: float = 0.0
    negative_ttl: float | None = None
    # The stored names of the tags by which the value can be invalidated together with others.
    tags: tuple[str, ...] = ()
    # The share of hits that are recomputed and compared.
    verify: float = 0.0
    # Whether the value depends on the results that its factory uses.
    inherit: bool = True
    # For a batch: returns the tags of a key.
    tags_by_key: Callable[[str], Any] | None = None
    # The namespace that the keys are in.
    path: Path = Path()
    # The key prefix of the memoized function.
    function: str | None = None
    # On servers: the code stamp of that function.
    code: tuple[str, int] | None = None
    # Whether the value also depends on its common key: the key without its marks and its `owner_text`.
    is_variant: bool = False
    # The part of a closure's key that stands for its objects.
    owner_text: str = ""
    # Called for each stored value whose key had none.
    on_new: Callable[[], None] | None = None
    # Seconds that a caller with a stale value waits for its refresh, which runs in the background.
    soft_timeout: float | None = None
    # Whether a refresh runs in the background. None decides by what the factory uses.
    background: bool | None = None
    # For a call in the background: how long it may keep its lease.
    background_seconds: float | None = None
    # For a memoized call: returns whether its arguments, which the caller may have changed, still have its key.
    has_same_key: Callable[[Any], bool] | None = None
    # For `CacheMiddleware`, which stores and removes its pages itself: returns whether a stored one is fresh.
    is_page_fresh: Callable[[Any], bool] | None = None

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
        verify: Any = 0.0,
        inherit: Any = True,
        soft_timeout: Any = None,
        background: Any = None,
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
        if soft_timeout is not None and stale is None:
            raise ValueError(
                "soft_timeout requires stale, the seconds that a value may be used after its ttl; nothing was done"
            )
        _check_background(background, has_refresh=soft_timeout is not None or refresh_ahead is not None)

        for name, part in (("refresh_ahead", refresh_ahead), ("jitter", jitter)):
            if part is not None and not (hasattr(part, "__float__") and 0 <= float(part) < 1):
                raise ValueError(
                    f"{name} is {quoted(part)}, but must be a fraction of the ttl, 0 to below 1; nothing was done"
                )
        if verify is not None and (
            isinstance(verify, bool) or not (hasattr(verify, "__float__") and 0 <= float(verify) <= 1)
        ):
            raise ValueError(f"verify is {quoted(verify)}, but must be a share of the hits, 0 to 1; nothing was done")
        if not isinstance(inherit, bool):
            raise TypeError(f"inherit must be a bool, not {type_name(inherit)}; nothing was done")

        return cls(
            ttl=ttl if ttl is None or callable(ttl) else _seconds("ttl", ttl),
            stale=0.0 if stale is None else min(_seconds("stale", stale), _STALE_SECONDS_MAX),
            refresh_ahead=None if refresh_ahead is None else float(refresh_ahead),
            stale_on_error=on_error == "stale",
            timeout=None if timeout is None else _seconds("timeout", timeout),
            jitter=float(jitter or 0),
            negative_ttl=None if negative_ttl is None else seconds_or_zero("negative_ttl", negative_ttl),
            tags=parse_tags(tags),
            verify=float(verify or 0),
            inherit=inherit,
            soft_timeout=None if soft_timeout is None else seconds_or_zero("soft_timeout", soft_timeout),
            background=background,
        )

    @classmethod
    def of_options(cls, options: dict[str, Any]) -> Policy:
        """Like `of`, but each set of plain options is validated once. It takes over the dict."""
        if "ttl" not in options:
            raise missing_ttl("get_or_compute")

        tags = options.pop("tags", ())
        if callable(ttl := options["ttl"]):
            options["ttl"] = _any_ttl_function

        is_plain = _PLAIN_OPTIONS.issuperset(map(type, options.values()))
        policy = _of_plain(**options) if is_plain else cls.of(**options)
        if type(tags) is not tuple or tags:
            policy = policy._replace(tags=parse_tags(tags))
        return policy._replace(ttl=ttl) if callable(ttl) else policy

    @classmethod
    def of_batch(cls, ttl: Any, tags: Any = (), **options: Any) -> Policy:
        """Validate the arguments of `get_or_compute_many`, whose tags may be a function of the key."""
        if options.get("verify"):
            raise TypeError("verify is for get_or_compute and memoize, not for get_or_compute_many; nothing was done")
        for name in ("soft_timeout", "background"):
            if options.get(name) is not None:
                raise TypeError(
                    f"{name} is for get_or_compute and memoize, not for get_or_compute_many; nothing was done"
                )
        if callable(tags):
            return cls.of_options({"ttl": ttl, **options})._replace(tags_by_key=tags)
        return cls.of_options({"ttl": ttl, "tags": tags, **options})

    def tags_of(self, key: str) -> tuple[str, ...]:
        """Return the tags of a key's value."""
        return self.tags if self.tags_by_key is None else parse_tags(self.tags_by_key(key[len(self.path.prefix) :]))

    def _ttl_of(self, value: object) -> float | None:
        """Return the seconds for which a value is fresh. 0 means that it is not stored."""
        if not callable(self.ttl):
            return self.ttl

        ttl = self.ttl(value)
        if ttl is None and not self.serves_any_hit:
            raise ValueError(
                "the ttl function returned None, but stale and refresh_ahead require a ttl; nothing was stored"
            )
        return None if ttl is None else 0.0 if _has_passed(ttl) else seconds_or_zero("ttl", ttl)

    def common_key(self, key: str) -> str:
        """Return the key through which other callers and closures invalidate this one's result."""
        return unmarked(key).replace(self.owner_text, "", 1)

    def with_common_key(self, key: str) -> list[str]:
        """Return the keys to remove, to invalidate a call for all callers and closures."""
        return [key, self.common_key(key)] if self.is_variant else [key]

    @property
    def is_page(self) -> bool:
        """Whether the computation only coalesces the requests for a page."""
        return self.is_page_fresh is not None

    @property
    def serves_any_hit(self) -> bool:
        """Whether every hit can be returned without checking its remaining TTL."""
        return not self.stale and self.refresh_ahead is None

    def _is_negative(self, value: object) -> bool:
        """Whether negative caching applies: the value has its own TTL and no stale period."""
        return value is None and self.negative_ttl is not None

    def storage_ttl(self, value: object) -> float | None:
        """Return the TTL to store a value with, including jitter and the stale period. 0 means not to store it."""
        if value is None and self._is_negative(value):
            return self.negative_ttl
        if not (ttl := self.ttl if type(self.ttl) is float else self._ttl_of(value)):
            return ttl

        if self.jitter:
            # This is `system_random.random()` with fewer bits, and without its Python frame.
            ttl *= 1 - self.jitter * int.from_bytes(os.urandom(4)) / 2**32
        return ttl + self.stale

    def is_fresh(self, value: object, remaining: float | None) -> bool:
        """Whether a value is within its TTL. remaining: seconds until its entry expires."""
        if self.is_page_fresh is not None:
            return self.is_page_fresh(value)
        return remaining is None or remaining > self.stale or self._is_negative(value)

    def needs_refresh(self, value: object, remaining: float | None) -> bool:
        """Whether a fresh value is old enough for refresh-ahead."""
        if remaining is None or self.refresh_ahead is None or self._is_negative(value):
            return False
        return remaining - self.stale < (1 - self.refresh_ahead) * (self._ttl_of(value) or 0.0)


_of_plain: Final = functools.lru_cache(maxsize=64, typed=True)(Policy.of)
