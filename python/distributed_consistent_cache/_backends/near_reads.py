"""The fast path of a backend's `get_many`: reads the keys that this process has cached, without a server.

The general path of a batch costs as much as thirty hits, and most batches have a few keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .._core import CacheError, SerializationError

if TYPE_CHECKING:
    from collections.abc import Collection

# A larger batch is faster as one native call.
_KEYS_MAX: Final = 32


def read_near(scope: Any, keys: Collection[str], found: dict[str, tuple[Any, int]]) -> list[str]:
    """Add the entries that this process has to `found`. Stops at the first key that needs a server.

    Returns that key and all later ones. scope: a `Cache` or a namespace. A value that cannot be verified or unpickled
    counts as absent.
    """
    if len(keys) > _KEYS_MAX:
        return list(keys)

    remaining = iter(keys)
    for key in remaining:
        try:
            entry = scope._get_here(key, None, None, True)
        except SerializationError:
            continue
        except CacheError:
            # The general path handles the failure.
            entry = None

        if type(entry) is not tuple:
            return [key, *remaining]
        if entry[1] >= 0:
            found[key] = entry
    return []
