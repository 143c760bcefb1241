"""The prefixes that `--all` leaves out, so that a slip blocks no restart: a stray one, and a retired one.

Invariant: the selected cache is never left out, and a note names each other one.
"""

import contextlib
from typing import Any, Final

from .._core import Cache, CacheError, _ServerOps, survey_servers
from .absence import is_no_such_cache
from .caches import CacheName, note

# The advice in the error of a server whose ACL denies a prefix.
_DENIED: Final = "the rule ~"

_NO_MEMBER_LIST: Final = "it is no fleet. A client has used it on one server"
_RETIRED: Final = "the servers deny this user its keys. Unless it is retired, run the command with its login too"


def is_denied(error: CacheError) -> bool:
    """Return whether the servers' ACL has denied a cache's keys."""
    return _DENIED in str(error)


def why_unused(opened: Cache[Any] | CacheError) -> str:
    """Return why a cache is left out, or "". opened: a client of the cache, or the error of opening one."""
    if isinstance(opened, CacheError):
        return _NO_MEMBER_LIST if is_no_such_cache(opened) else _RETIRED if is_denied(opened) else ""
    if not any(_DENIED in member.trouble for member in _ServerOps.peek(opened)):
        return ""

    # If applications still use it, the mistake is in that server's ACL.
    with contextlib.suppress(CacheError):
        if survey_servers(opened)["summaries"]:
            return ""
    return _RETIRED


def without_unused(names: list[CacheName], selected: CacheName, urls: list[str]) -> list[CacheName]:
    """Return the caches that a command covers. A fleet whose members have several databases is named once."""
    if names in ([], [selected]):
        return names

    own, _ = _inspect(selected, urls)
    seen = {(selected.prefix, own)}
    covered = []
    for name in names:
        addresses, reason = (own, "") if name == selected else _inspect(name, urls)
        # With one URL, a stray prefix looks like the cache of a single server.
        if reason := reason or (_NO_MEMBER_LIST if len(addresses) == 1 and len(own) > 1 else ""):
            note(f"{name} is left out: {reason}")
        elif name == selected or not addresses or (name.prefix, addresses) not in seen:
            covered.append(name)
            seen.add((name.prefix, addresses))

    return [*covered, selected] if own and selected not in covered else covered


def _inspect(name: CacheName, urls: list[str]) -> tuple[frozenset[str], str]:
    """Return the addresses of a cache's members, and `why_unused`."""
    try:
        with name.observe(urls) as cache:
            return frozenset(member.address for member in _ServerOps.peek(cache)), why_unused(cache)
    except CacheError as error:
        return frozenset(), why_unused(error)
