"""Keeps apart the results of callers that a Django backend keeps apart: by KEY_FUNCTION, KEY_PREFIX or VERSION.

The `cache` of such a backend is an object of its own, on which computed results get their tenant's mark. So a worker
without a tenant can still invalidate them. A key that has passed through `make_key` needs no mark.
"""

from __future__ import annotations

import functools
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import _DependencyOps
from .marks import mark

if TYPE_CHECKING:
    from collections.abc import Callable

# What Django's default settings put before a key.
DEFAULT_START: Final = ":1:"
# A caller may use the backend a few more times between making a key and using it.
_EARLIER_MAX: Final = 8

_recent_keys: Final[ContextVar[tuple[str, ...]]] = ContextVar("dcc_made_keys", default=())


class Tenancy(NamedTuple):
    """How one backend makes its keys."""

    # What it puts before every key, or None if the site's code decides that for each call.
    start: str | None
    make_key: Callable[[str], str]

    def mark_of(self, key: str, given: str = "") -> str:
        """Return the caller's mark for a key. given: the part of it that the program has chosen."""
        if self.start is not None:
            return "" if given.startswith(self.start) else mark(self.start)
        if any(made in given for made in _recent_keys.get()):
            return ""

        recent = _recent_keys.get()
        made = str(self.make_key(key))
        _recent_keys.set(recent)
        return "" if made == DEFAULT_START + key else mark(made)


# By the `id` of a cache. Each miss looks here, which would cost two Python calls with a `WeakKeyDictionary`.
tenancies: Final[dict[int, Tenancy]] = {}


def use_tenancy(cache: Any, tenancy: Tenancy) -> None:
    """Make the results that are computed on this object depend on the tenant."""
    tenancies[id(cache)] = tenancy
    weakref.finalize(cache, tenancies.pop, id(cache), None)
    _DependencyOps.mark_keys(cache)


def record(key: object, made: str) -> str:
    """Note that a backend has made a full key, and return that. One that is unchanged names no tenant."""
    if made != key:
        _recent_keys.set((str(made), *_recent_keys.get()[:_EARLIER_MAX]))
    return made


def recording(make_key: Callable[..., str]) -> Callable[..., str]:
    """Wrap the `make_key` of a backend's subclass, to `record` its results."""

    @functools.wraps(make_key)
    def make_and_record(self: Any, key: str, *args: Any, **kwargs: Any) -> str:
        # The key that a base class has made may lack the tenant.
        recent = _recent_keys.get()
        made = make_key(self, key, *args, **kwargs)
        _recent_keys.set(recent)
        return record(key, made)

    return make_and_record
