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

_NO_MEMBER_LIST: Final = "it has no member list, so it is no fleet. A client has used it on one server"
_RETIRED: Final = "the servers deny this user its keys, so it counts as retired"


def why_unused(opened: Cache[Any] | CacheError) -> str:
    """Return why a cache is left out, or "". opened: a client of the cache, or the error of opening one."""
    if isinstance(opened, CacheError):
        return _NO_MEMBER_LIST if is_no_such_cache(opened) else _RETIRED if _DENIED in str(opened) else ""
    if not any(_DENIED in member.trouble for member in _ServerOps.peek(opened)):
        return ""

    # If applications still use it, the mistake is in that server's ACL.
    with contextlib.suppress(CacheError):
        if survey_servers(opened)["summaries"]:
            return ""
    return _RETIRED


def without_unused(names: list[CacheName], selected: CacheName, urls: list[str]) -> list[CacheName]:
    """Return the caches that a command covers."""
    covered = []
    for name in names:
        if reason := name != selected and _inspect(name, urls):
            note(f"{name} is left out: {reason}")
        else:
            covered.append(name)
    return covered


def _inspect(name: CacheName, urls: list[str]) -> str:
    """`why_unused` for a cache that is not open."""
    try:
        with name.observe(urls) as cache:
            return why_unused(cache)
    except CacheError as error:
        return why_unused(error)
