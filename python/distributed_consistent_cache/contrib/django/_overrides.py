"""The part of the backend that finds the site's own code in it, so that no shortcut bypasses that code.

Django's async methods call the sync ones in the request's thread. This backend's run on the event loop, which is only
right while no code of the site takes part. For example, django-tenants keeps the tenant on the thread's database
connection. On the event loop, its KEY_FUNCTION would find none, and all tenants would share their entries.

Invariant: methods are checked at each call, because Sentry and mocks patch a backend after it is made.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import BaseCache

from ..._base.subclasses import is_method

if TYPE_CHECKING:
    from collections.abc import Callable

# The methods of `Cache` as this package defines them, by name. `_backend.py` fills it.
STOCK_METHODS: Final[dict[str, object]] = {}


class _Overrides(BaseCache):
    def _overrides(self, name: str) -> bool:
        """Return whether a subclass, or a patch of the class or of this object, has replaced a method."""
        return not is_method(self, name, STOCK_METHODS[name])


async def in_thread(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Make a call where Django's async methods make theirs: in the thread that has the request's connections."""
    return await sync_to_async(method, thread_sensitive=True)(*args, **kwargs)
