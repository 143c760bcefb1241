"""Lets a call try several writes of a value, and serialize it only once: that runs user code."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .._core import _SerializedOnce
from .subclasses import overrides_writes

if TYPE_CHECKING:
    from .._drivers.driver import Driver


def serialized_once(driver: Driver, value: Any) -> Any:
    """Return what to pass to each write of one call. The methods of a program's subclass get the value itself."""
    if type(value) is _SerializedOnce:
        return value
    classes: list[type] = [type(driver.cache), type(driver.target)]
    return value if overrides_writes(*classes) else _SerializedOnce(value)


def original(value: Any) -> Any:
    """Return the value that a result of `serialized_once` stands for."""
    return value.value if type(value) is _SerializedOnce else value
