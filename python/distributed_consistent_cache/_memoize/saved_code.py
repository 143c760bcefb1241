"""Removes the results of other code after a restore, or after the reload of a module in the process.

The results of an in-process cache have no code stamps, because no other process writes there. One fingerprint for each
definition says it all, and a snapshot's header lists them: 6 bytes for the definition, and 6 for its fingerprint.
"""

from __future__ import annotations

import re
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import _CacheInfo, _CacheOps, _declare_code, _DependencyOps, _FillOps, _ScanOps
from .._keys.text import digest

if TYPE_CHECKING:
    from .._keys.calls import KeyBuilder

_PART_BYTES: Final = 6
# Stands for results of several versions of a function. No fingerprint of code is odd.
_MIXED: Final = 1


class _Definition(NamedTuple):
    name: str
    prefix: str
    fingerprint: int


# By cache, and by the digest of a definition's name: those that this process has, and the fingerprints of the results
# that have no code stamps.
_own: Final[weakref.WeakKeyDictionary[Any, dict[str, _Definition]]] = weakref.WeakKeyDictionary()
_stored: Final[weakref.WeakKeyDictionary[Any, dict[str, int]]] = weakref.WeakKeyDictionary()


def _remove(cache: Any, definitions: list[_Definition]) -> None:
    is_result = re.compile(rf"(?:^|:)(?:{'|'.join(re.escape(each.name) for each in definitions)})[(\[]").search
    # Only a reload in the process leaves computations of other code running.
    for definition in () if _CacheInfo.is_on_servers(cache) else definitions:
        _FillOps.cancel(cache, definition.prefix)
    _CacheOps.remove_many(cache, (key for key in _ScanOps.unfiltered(cache, "") if is_result(key)), cache.now(), None)
    for definition in definitions:
        _DependencyOps.invalidate_dependents(cache, definition.prefix)


def define(cache: Any, keys: KeyBuilder) -> tuple[str, int] | None:
    """Note the code of a function, so that the results of other code miss. Returns its code stamp, on servers."""
    if (fingerprint := keys.fingerprint) is None:
        return None

    stored = _stored.setdefault(cache, {})
    identifier = digest(keys.definition, _PART_BYTES)
    # An odd one is that of a `version`, which is in the keys.
    if fingerprint % 2 == 0:
        definition = _own.setdefault(cache, {})[identifier] = _Definition(keys.own_name, keys.prefix, fingerprint)
        if stored.get(identifier, fingerprint) != fingerprint:
            _remove(cache, [definition])
        stored[identifier] = fingerprint

    # Also in the process, where the results from a snapshot of servers keep their stamps.
    stamp = f"dcc:tag:dcc:c1:{identifier}", fingerprint
    _declare_code(cache, *stamp)
    if not _CacheInfo.is_on_servers(cache):
        return None
    stored.pop(identifier, None)
    return stamp


def saved_code(cache: Any) -> bytes:
    """Return the fingerprints for the header of a snapshot."""
    stored = _stored.get(cache, {}).copy()
    return b"".join(bytes.fromhex(name) + fingerprint.to_bytes(_PART_BYTES) for name, fingerprint in stored.items())


def remove_restored(cache: Any, saved: bytes) -> None:
    """Remove the restored results of other code. Those of a function that is defined later are removed then."""
    own, stored = _own.get(cache, {}), _stored.setdefault(cache, {})
    changed = []
    for start in range(0, len(saved), 2 * _PART_BYTES):
        identifier = saved[start : start + _PART_BYTES].hex()
        fingerprint = int.from_bytes(saved[start + _PART_BYTES : start + 2 * _PART_BYTES])
        if identifier in own:
            changed += [own[identifier]] * (own[identifier].fingerprint != fingerprint)
        elif stored.setdefault(identifier, fingerprint) != fingerprint:
            stored[identifier] = _MIXED
    if changed:
        _remove(cache, changed)
