"""Checks that `dccache put` signs its value as the application does. Only the stored values show how."""

import itertools
from typing import Any, Final, NamedTuple

from .. import Cache, CacheError, SerializationError

KEY_VARIABLE: Final = "DCCACHE_SIGNING_KEY"

# For a key without a value, this many other keys are read.
_SAMPLE_KEYS: Final = 20


class Conflict(NamedTuple):
    """How the stored values differ from those that the command would write."""

    problem: str
    advice: str


# By a part of the error that reading such a value gives.
_CONFLICTS: Final = {
    "it is signed, and": Conflict("the cache's values are signed", f"Set {KEY_VARIABLE}"),
    "it is not signed, and": Conflict("the cache's values are not signed", f"Unset {KEY_VARIABLE}"),
    "its signature is wrong": Conflict("the cache's values are signed with another key", f"Correct {KEY_VARIABLE}"),
}


def signing_conflict(cache: Cache[Any], key: str) -> Conflict | None:
    """Return the conflict with the key's value, or else with at least half of a sample of the values."""
    found = cache.get_many([key], on_error="return") or cache.get_many(_sample(cache), on_error="return")
    errors = [str(value) for value, _ in found.values() if isinstance(value, SerializationError)]

    conflicts = [conflict for error in errors for text, conflict in _CONFLICTS.items() if text in error]
    return conflicts[0] if conflicts and 2 * len(conflicts) >= len(found) else None


def _sample(cache: Cache[Any]) -> list[str]:
    try:
        return list(itertools.islice(cache, _SAMPLE_KEYS))
    except CacheError:
        # A server is down or forbids scans. The put itself may still work.
        return []
