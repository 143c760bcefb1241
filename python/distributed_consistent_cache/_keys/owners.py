"""Keeps apart the results of closures that differ only in mutable objects, such as the `self` of two clients.

These objects are the closure's *owners*. `KeyBuilder` adds their text to its keys at the first call. The order of the
definitions cannot tell owners apart on servers, because it differs between workers. So the text is:

  a digest of their state     for the first owners with that state; equal owners in other processes share its results
  a random name               for later ones, whose state may diverge, and for all that are not plain data
  empty                       for the first owners of a function in an in-process cache, or of a definition's decorators

The order also differs between the process that saved a snapshot and the one that restores it. So after a restore, the
closures of an in-process cache get their texts as on servers, and the results under an empty text are removed.

A compiled closure is its own owner (see `opaque.py`), and always has a random name.

Invariant: different objects have the same text only if they are plain data that was equal at their first calls.
"""

from __future__ import annotations

import logging
import re
import uuid
import weakref
from types import FunctionType
from typing import Any, Final, NamedTuple

from .._core import _CacheInfo, _ScanOps
from .object_state import is_plain_data, state_of
from .opaque import UNREADABLE_NAME, is_closure, is_compiled_closure
from .text import digest

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# The names that are remembered for each cache. A factory may make a new one for every request.
_NAMES_MAX: Final = 1024


class _Owner:
    """A captured object, as it was when a function first used it."""

    def __init__(self, value: Any) -> None:
        self.state = state_of(value)
        self.is_plain_data = is_plain_data(value)
        self.random_name = uuid.uuid4().hex

        # Either this lives as long as the object, or the object as long as this. So its `id` is not used again.
        self._value = None if type(value).__weakrefoffset__ else value


# By the name of the function and the `id` of the object.
_owners: Final[weakref.WeakValueDictionary[tuple[str, int], _Owner]] = weakref.WeakValueDictionary()


def _owner_of(function_name: str, value: Any) -> _Owner:
    key = function_name, id(value)
    if (owner := _owners.get(key)) is None:
        owner = _owners.setdefault(key, _Owner(value))
        if type(value).__weakrefoffset__:
            weakref.finalize(value, _owners.pop, key, owner).atexit = False
    return owner


class _Registry(NamedTuple):
    """The owners that one cache has seen."""

    # By name and state: the owners that use the digest of that state.
    claims: dict[tuple[str, str], list[weakref.ref[_Owner]]]
    # By name: the text of the first owners. An entry is never dropped, because their results may still be cached.
    first_texts: dict[str, str]
    # The names of the closures whose keys leave out the state of their owners.
    plain_names: set[str]
    # The functions for which it was logged that they share no results, and that their common key holds none.
    warned: set[str]
    warned_of_key: set[str]


_registries: Final[weakref.WeakKeyDictionary[Any, _Registry]] = weakref.WeakKeyDictionary()


def _registry_of(cache: Any) -> _Registry:
    return _registries.setdefault(cache, _Registry({}, {}, set(), set(), set()))


def remove_plain_results(cache: Any) -> None:
    """Remove the results of each definition's first closure. After a restore, they may be another closure's."""
    if names := list(_registry_of(cache).plain_names):
        is_plain = re.compile(f"(?:{'|'.join(map(re.escape, names))})(?!&)").search
        cache.remove_many(filter(is_plain, _ScanOps.unfiltered(cache, "")))


def warn_of_common_key(cache: Any, function: Any) -> None:
    """Log, once for each function, that the key from `key_for` is not where its results are stored."""
    warned = _registry_of(cache).warned_of_key
    name = f"{getattr(function, '__module__', 'builtins')}.{function.__qualname__}"
    if name in warned:
        return

    warned.add(name)
    _LOG.warning(
        "the key from key_for of %s holds no result, because that function has captured objects. Deleting the key "
        "invalidates the results, but `key in cache` is False and `get` misses. Call invalidate, peek or prime "
        "instead, or pass ignore= to memoize if the objects do not affect the result. "
        "This is logged once for each function",
        name,
    )


class Owners:
    """The mutable objects that one memoized function has captured. It must live as long as that function."""

    def __init__(
        self, cache: Any, function: Any, name: str, objects: list[tuple[str, Any]], *, is_rewrapped: bool
    ) -> None:
        """name: the start of the function's keys. objects: each with the name of its variable.

        is_rewrapped: they belong to wrappers that are not part of the function's definition.
        """
        self._registry = _registry_of(cache)
        self._name = name
        self._function_name: str = function.__qualname__
        self._variables = [variable for variable, _ in objects]
        self._owners = [_owner_of(self._function_name, value) for _, value in objects]
        if type(function) is FunctionType:
            # It may be memoized again. A global table would keep a function alive if its objects refer to it.
            vars(function)["_dcc_owners"] = self._owners

        states = [owner.state for owner in self._owners]
        text = digest(repr(states), 12) if any(states) else ""
        unshared = self._variables[states.index(None)] if None in states else self._claim(text)
        if unshared is not None:
            text = digest(repr([owner.random_name for owner in self._owners]), 12)

        is_nested = is_closure(function)
        if _CacheInfo.is_on_servers(cache):
            has_foreign_results = is_nested or is_rewrapped
        else:
            has_foreign_results = is_nested and cache.restored is not None

        is_omitted = not text if has_foreign_results else self._is_first(text, is_nested=is_nested)

        if unshared is not None and not is_omitted:
            self._warn(unshared)

        # A snapshot may come from a process in which another closure was the first.
        if is_nested and any(is_compiled_closure(value) for _, value in objects):
            is_omitted = False
        if is_nested and is_omitted and text:
            self._registry.plain_names.add(name)
        self.text = "" if is_omitted else f"&{text}; "

    def _claim(self, state: str) -> str | None:
        """Take the digest of a state. If other owners have it, return a variable in which they differ."""
        claims = self._registry.claims
        if len(claims) >= _NAMES_MAX:
            for key in list(claims)[: _NAMES_MAX // 2]:
                claims.pop(key, None)

        own = [weakref.ref(owner) for owner in self._owners]
        earlier = claims.setdefault((self._name, state), own)
        for variable, owner, reference in zip(self._variables, self._owners, earlier, strict=False):
            if reference() is not owner and not (reference() is None and owner.is_plain_data):
                return variable

        claims[self._name, state] = own
        return None

    def _is_first(self, text: str, *, is_nested: bool) -> bool:
        first_texts = self._registry.first_texts
        if is_nested and len(first_texts) >= _NAMES_MAX:
            return first_texts.get(self._name) == text
        return first_texts.setdefault(self._name, text) == text

    def _warn(self, variable: str) -> None:
        if self._function_name in self._registry.warned:
            return

        self._registry.warned.add(self._function_name)
        if variable == UNREADABLE_NAME:
            _LOG.warning(
                "the captured variables of %s cannot be read, as is usual for compiled code, so it shares no results "
                "with other such functions or processes. To share them, pass ignore=[%r] to memoize, and pass the "
                "values that affect the result as version=. This is logged once for each function",
                self._function_name,
                UNREADABLE_NAME,
            )
            return

        _LOG.warning(
            "%s has captured the object %r, so it shares no results with other such objects or processes. "
            "To share them, pass ignore=[%r] to memoize if the object does not affect the result, or give the object "
            "a __cache_key__ method. This is logged once for each function",
            self._function_name,
            variable,
            variable,
        )
