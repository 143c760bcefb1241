"""Finds a `threading.local` that may hold the caller's tenant, which a background call would not see.

A function often reads one without naming it: the ORM calls a manager, and that reads the tenant. So the globals of all
modules are searched. A library keeps its own state in such objects too, so there only a request or a row counts.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .resources import has_base

if TYPE_CHECKING:
    from collections.abc import Iterator

LIBRARIES: Final = sys.stdlib_module_names | {"distributed_consistent_cache"}
_REQUESTS_AND_ROWS: Final = {
    "django": {"HttpRequest", "Model", "SimpleLazyObject"},
    "rest_framework": {"Request"},
    "starlette": {"HTTPConnection"},
    "werkzeug": {"Request"},
}


class _Local(NamedTuple):
    name: str
    target: object
    is_installed: bool


def is_installed(path: str) -> bool:
    """Return whether a source file belongs to an installed package."""
    return "site-packages" in path or "dist-packages" in path


def holds_tenant(local: object, *, is_own: bool = True) -> bool:
    """Return whether a thread-local may hold a tenant. A client is not one: each thread opens its own."""
    values = []
    # The first use in a thread runs the `__init__` of a subclass.
    with contextlib.suppress(Exception):
        values = [value for value in list(vars(local).values()) if value is not None and value is not False]
    return any(
        has_base(value, _REQUESTS_AND_ROWS) or (is_own and not hasattr(type(value), "close")) for value in values
    )


def find_tenant_holder(package: str) -> str | None:
    """Name a global thread-local that may hold the caller's tenant. package: the application's, even if installed."""
    script_size = len(getattr(sys.modules.get("__main__"), "__dict__", ()))
    for local in _global_locals(tuple(sys.modules), script_size):
        if holds_tenant(local.target, is_own=not local.is_installed or local.name.startswith(f"{package}.")):
            return local.name
    return None


@functools.lru_cache(maxsize=1)
def _global_locals(_modules: tuple[str, ...], _script_size: int) -> list[_Local]:
    """Return the thread-locals of all modules. That takes milliseconds, so it is cached until the arguments change."""
    found = []
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in LIBRARIES or not issubclass(type(module), ModuleType):
            continue

        # `vars` would load a lazy module.
        members = dict(object.__getattribute__(module, "__dict__"))
        is_library = is_installed(str(members.get("__file__")))
        for path, value in members.items() if is_library else _with_attributes(members, name):
            if issubclass(type(value), threading.local):
                found.append(_Local(f"{name}.{path}", value, is_library))
    return found


def _with_attributes(members: dict[str, Any], module: str) -> Iterator[tuple[str, Any]]:
    """Yield a module's globals, and the attributes of its own classes and of their instances."""
    for name, value in members.items():
        yield name, value
        # Not every object has attributes, and a proxy raises any error while it has no target.
        with contextlib.suppress(Exception):
            if (value if issubclass(type(value), type) else type(value)).__module__ == module:
                yield from ((f"{name}.{attribute}", part) for attribute, part in dict(vars(value)).items())
