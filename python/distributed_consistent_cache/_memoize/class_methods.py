"""Keeps `invalidate` and the other methods of a memoized function bound to the class below `@classmethod`.

Up to Python 3.12, `classmethod` lets the object that it wraps bind itself. From 3.13 it makes a plain bound method,
whose attributes are those of the unbound function: `Users.find.invalidate(7)` would take 7 for the class. It does not
forward `__set_name__` either. So `memoize` leaves a hook in the class body, which replaces the `classmethod` when the
class is created.
"""

from __future__ import annotations

import gc
import inspect
import sys
from typing import Any, Final

from .._core import _Memo

CLASSMETHOD_SKIPS_BINDING: Final = sys.version_info >= (3, 13)

# Enums, dataclasses and model classes take no dunder name for a field.
_HOOK_NAME: Final = "__dcc_class_methods__"


class BindingClassMethod(classmethod):  # type: ignore[type-arg]
    """A class method that lets its function bind itself to the class."""

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return self.__func__.__get__(type(instance) if owner is None else owner)


class _ClassCreationHook:
    """Replaces each `classmethod` of a memoized function in a new class, and removes itself."""

    def __init__(self, body: dict[str, Any]) -> None:
        self._body = body

    def __set_name__(self, owner: type, hook_name: str) -> None:
        type.__delattr__(owner, hook_name)

        for name, method in list(self._body.items()):
            if type(method) is not classmethod or not isinstance(method.__func__, _Memo):
                continue

            replacement = BindingClassMethod(method.__func__)
            vars(replacement).update(vars(method))
            if vars(owner).get(name) is method:
                type.__setattr__(owner, name, replacement)
            else:
                # NamedTuple copies the body to the class one attribute at a time, and has not reached this one.
                self._body[name] = replacement


def hook_class_body() -> None:
    """Leave the hook in the class body that is running, if there is one."""
    frame = inspect.currentframe()
    # Skip the frames of functions: the program may call `memoize` from a decorator of its own.
    while frame is not None and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        frame = frame.f_back
    if frame is None:
        return

    body = frame.f_locals
    if body is not frame.f_globals and "__qualname__" in body and _HOOK_NAME not in body:
        body[_HOOK_NAME] = _ClassCreationHook(body)


def is_in_plain_classmethod(function: object) -> bool:
    """Return whether a `classmethod` that no hook has replaced wraps the function. It scans the heap."""
    holders = map(type, gc.get_referrers(function))
    return any(issubclass(holder, classmethod) and holder is not BindingClassMethod for holder in holders)
