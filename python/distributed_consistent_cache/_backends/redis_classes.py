"""Finds what the redis-py and django-redis classes in a site's settings ask for. None of them is ever instantiated.

A class is given as itself or as its import path. Standard classes are judged by name, so their packages may be absent.
A site's own class may set up TLS or a login in its code, which cannot be run here. So that code is searched for such
names, and the caller refuses the class if it has one.
"""

from __future__ import annotations

import functools
import inspect
import pkgutil
import re
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

# The packages whose classes only do what this client does itself.
_STANDARD_PACKAGES: Final = ("builtins.", "abc.", "typing.", "django_redis.", "redis.", "valkey.")
_SECURITY_WORDS: Final = frozenset(
    {"ssl", "tls", "mtls", "rediss", "valkeys", "auth", "credential", "credentials", "password", "username"}
)
# The words of a name in snake case or camel case.
_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")


def path_of(value: Any) -> str:
    """Return the import path of a class, and "" for anything that is neither a class nor a path."""
    if inspect.isclass(value):
        return f"{value.__module__}.{value.__qualname__}"
    return value if isinstance(value, str) else ""


def is_standard(value: Any) -> bool:
    """Return whether a class belongs to redis-py, django-redis or Python."""
    return path_of(value).startswith(_STANDARD_PACKAGES)


def is_tls_connection(value: Any) -> bool:
    """Return whether a connection class is, or inherits from, one that is named like redis-py's `SSLConnection`."""
    return any(path_of(base).endswith("SSLConnection") for base in _bases(value))


def is_sentinel_connection(value: Any) -> bool:
    """Return whether a connection class is, or inherits from, one of redis-py's for a primary under Sentinel."""
    return any(".SentinelManaged" in path_of(base) for base in _bases(value))


def is_missing(value: Any) -> bool:
    """Return whether it is the path of a site's class that cannot be imported."""
    return not is_standard(value) and isinstance(_bases(value)[0], str)


def security_word(value: Any) -> str | None:
    """Return a word for TLS or a login in the site's own code of a class, or None if it has none."""
    custom_bases = [base for base in _bases(value) if not is_standard(base)]
    # A subclass of `SSLConnection` may have "SSL" in its name. That is no reason to refuse it: the cache turns TLS on.
    names = [base.__name__ for base in custom_bases if inspect.isclass(base) and not is_tls_connection(base)]
    texts = [*names, *(text for base in custom_bases for text in _texts(base))]
    words = (word.lower() for text in texts for word in _WORD.findall(text))
    return next((word for word in words if word in _SECURITY_WORDS), None)


def _bases(value: Any) -> tuple[Any, ...]:
    """Return a class and its bases. A path that is standard or cannot be imported stands for itself."""
    if isinstance(value, str) and not is_standard(value):
        try:
            value = pkgutil.resolve_name(value)
        except (ImportError, AttributeError, ValueError):
            return (value,)
    return value.__mro__ if inspect.isclass(value) else (value,)


def _texts(value: Any, *, is_member: bool = False) -> Iterator[str]:
    """Yield the names and the string constants in a class or a callable. Prose, such as a docstring, is left out."""
    parts: list[Any] = []
    if isinstance(value, str):
        if " " not in value:
            yield value
    elif inspect.isclass(value) and is_member:
        parts = [base.__name__ for base in value.__mro__]
    elif inspect.isclass(value):
        parts = [item for item in vars(value).items() if item[0] not in {"__module__", "__doc__"}]
    elif isinstance(value, functools.partial | functools.partialmethod):
        parts = [value.func, value.args, value.keywords]
    elif isinstance(value, classmethod | staticmethod):
        parts = [value.__func__]
    elif inspect.isfunction(value):
        parts = [value.__code__, value.__defaults__, value.__kwdefaults__, getattr(value, "__wrapped__", None)]
    elif isinstance(value, CodeType):
        parts = [value.co_names, value.co_consts]
    elif isinstance(value, dict | tuple):
        parts = list(value.items() if isinstance(value, dict) else value)

    for part in parts:
        yield from _texts(part, is_member=True)
