"""Warns when a result is cached without the KEY_FUNCTION of the Django backend that its cache belongs to.

Sites keep tenants apart with that function, and `backend.cache` does not apply it. Applying it there would change the
keys of existing programs, and a worker without a tenant could no longer invalidate them.

The backend reports the keys that it makes. A key that contains a recent one has passed through the function.
"""

from __future__ import annotations

import functools
import logging
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from .._base.text import escape_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# A caller may use the backend a few more times between making a key and using it.
_EARLIER_MAX: Final = 8
_KEY_ADVICE: Final = "Pass cache.make_key(key) as the key, or call cache.get_or_set"
MEMOIZE_ADVICE: Final = 'Pass a key= that calls make_key, such as key=lambda number: cache.make_key(f"order:{number}")'

_recent_keys: Final[ContextVar[tuple[str, ...]]] = ContextVar("dcc_made_keys", default=())
# By `id`: the caches whose keys must come from `make_key`, and the calls that each has warned about. Each miss looks
# here, which would cost two Python calls with a `WeakKeyDictionary`.
checked_caches: Final[dict[int, set[str]]] = {}


def record(key: str) -> str:
    """Tell `check_keys` that a backend has made this key, and return it."""
    _recent_keys.set((key, *_recent_keys.get()[:_EARLIER_MAX]))
    return key


def recording(make_key: Callable[..., str]) -> Callable[..., str]:
    """Wrap the `make_key` of a backend's subclass, to `record` its results."""
    return functools.wraps(make_key)(lambda *args, **kwargs: record(make_key(*args, **kwargs)))


def expect_made_keys(cache: object) -> None:
    """Make `check_keys` apply to a cache."""
    if id(cache) not in checked_caches:
        checked_caches[id(cache)] = set()
        weakref.finalize(cache, checked_caches.pop, id(cache), None)


def check_keys(cache: object, call: str, keys: Collection[object], advice: str = _KEY_ADVICE) -> None:
    """Log a warning, once for each `call`, if the cache expects keys from `make_key` and none of these contains one."""
    warned = checked_caches.get(id(cache))
    if warned is None or call in warned or not keys:
        return
    if any(str(made_key) in str(key) for key in keys for made_key in _recent_keys.get()):
        return

    warned.add(call)
    _LOG.warning(
        "%s does not apply the KEY_FUNCTION or make_key of the Django backend, so tenants that it keeps apart "
        "share these results. %s",
        escape_text(call),
        advice,
    )
