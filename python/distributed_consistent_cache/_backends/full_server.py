"""What the framework backends do when a server that does not evict is full.

Such a server rejects a longer value and keeps the old one, as plain Redis does. A backend may hide that error, so it
deletes the old value, unless that is a session.
"""

from __future__ import annotations

from .._core import CacheError, ValueTooLargeError


def did_not_fit(error: CacheError) -> bool:
    """Return whether a write has failed for lack of room, and so may have left the key's old value."""
    return isinstance(error, ValueTooLargeError) or hasattr(error, "_is_server_full")
