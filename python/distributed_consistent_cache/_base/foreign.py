"""Checks for the private names of other libraries, which any of their releases may remove.

Invariant: a missing name raises an error or logs a warning. Prefer a public hook, and call these outside hot paths.
"""

from __future__ import annotations

import functools
import logging
from types import ModuleType
from typing import Any


def require_private(owner: object, name: str, effect: str) -> Any:
    """Return an attribute of a module, class or instance. Raises RuntimeError if it is missing.

    effect: what cannot work without it, as a clause.
    """
    if not hasattr(owner, name):
        raise RuntimeError(_message(f"{_name_of(owner)}.{name}", effect))
    return getattr(owner, name)


def has_private(owner: object, name: str, effect: str) -> bool:
    """Like `require_private`, but returns whether the attribute exists, and warns once if it does not."""
    if not (is_present := hasattr(owner, name)):
        warn_missing(f"{_name_of(owner)}.{name}", effect)
    return is_present


@functools.cache
def warn_missing(full_name: str, effect: str) -> None:
    """Log once that a private name is missing."""
    logging.getLogger("distributed_consistent_cache").warning("%s", _message(full_name, effect))


def _name_of(owner: object) -> str:
    if isinstance(owner, ModuleType):
        return owner.__name__

    cls = owner if isinstance(owner, type) else type(owner)
    return f"{cls.__module__}.{cls.__qualname__}"


def _message(full_name: str, effect: str) -> str:
    return (
        f"the installed version of {full_name.partition('.')[0]} has no {full_name}, so {effect}. "
        "Upgrade distributed-consistent-cache, or go back to an earlier version of that library"
    )
