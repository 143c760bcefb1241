"""Tells whether a program's subclass of `Cache` has a method of its own, which a shortcut must not bypass."""

from typing import Final

_PACKAGE: Final = __name__.partition(".")[0]


def overrides(cache: object, method: str) -> bool:
    """Return whether a class from outside this package defines the method."""
    return any(method in vars(base) and not base.__module__.startswith(_PACKAGE) for base in type(cache).__mro__)
