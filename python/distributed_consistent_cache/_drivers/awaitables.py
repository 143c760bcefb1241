"""Tells whether the result of a factory must be awaited, without running any of its code."""

import inspect
from collections.abc import Awaitable
from types import GeneratorType


def is_awaitable(value: object) -> bool:
    """Like `inspect.isawaitable`, which reads `__class__` and so evaluates a proxy such as Django's lazy objects."""
    kind = type(value)
    return inspect.isawaitable(value) if kind is GeneratorType else issubclass(kind, Awaitable)
