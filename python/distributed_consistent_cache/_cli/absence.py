"""Why a command has found no cache: the fleet is new, its servers are silent, or the prefix is wrong.

Invariant: a fleet counts as new only if every server has answered. A silent one may hold the cache.
"""

import threading
import time
from typing import Any, NamedTuple

from .._base.text import escape_text
from .._core import CacheError, list_caches, split_urls


def is_no_such_cache(error: CacheError) -> bool:
    """Return whether `look_at_servers` has reached a server, and found no cache with its prefix."""
    return hasattr(error, "_no_such_cache")


def each_url(urls: list[str]) -> list[str]:
    """Split the entries that list several URLs."""
    return [url for text in urls for url in split_urls(text)]


class Absence(NamedTuple):
    """What the servers hold instead of the cache."""

    message: str
    # For each server that has not answered or has refused the login, its URL and the reason.
    silent: tuple[str, ...] = ()
    is_new_fleet: bool = False
    # The longest time that a server has spent on listing its caches.
    scan_seconds: float = 0.0

    def fields(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {"new": self.is_new_fleet, "silent": list(self.silent)}


def explain_absence(error: CacheError, urls: list[str], prefix: str, *, is_only_cache: bool = False) -> Absence:
    """Explain why `look_at_servers` has failed. With several URLs, this scans each server for other caches."""
    if not is_no_such_cache(error):
        return Absence(str(error), silent=(str(error),))

    urls = each_url(urls)
    if len(urls) == 1:
        # It may be a restarted member, whose fleet has keys.
        return Absence(str(error))

    scans = _scan_all(urls)
    silent = tuple(scan.failure for scan in scans if scan.failure)
    prefixes = sorted({found for scan in scans for found in scan.prefixes if found == prefix or not is_only_cache})

    finding = f"all {len(urls)} servers answer, and none has a cache with the prefix {_quoted(prefix)}"
    if silent:
        cause = f"{len(silent)} of {len(urls)} servers cannot be asked, and may hold the cache with the prefix"
        message = f"{cause} {_quoted(prefix)}: {'; '.join(silent)}"
    elif prefix in prefixes:
        message = f"the cache with the prefix {_quoted(prefix)} has no member list: it is on one server, or is starting"
        message += ". Check --prefix. If it is right, add the other servers to it, or delete its keys"
    elif prefixes:
        message = f"{finding}. They have {', '.join(map(_quoted, prefixes))}"
    else:
        message = f"the fleet is new: {finding}. The first application creates it"
    return Absence(message, silent, not (silent or prefixes), max(scan.seconds for scan in scans))


class _Scan(NamedTuple):
    prefixes: list[str]
    seconds: float = 0.0
    failure: str = ""


def _scan_all(urls: list[str]) -> list[_Scan]:
    scans = dict.fromkeys(urls, _Scan([], failure="the scan has failed"))

    def scan(url: str) -> None:
        scans[url] = _scan(url)

    # The threads of an executor would delay the exit after Ctrl-C or SIGTERM.
    threads = [threading.Thread(target=scan, args=(url,), daemon=True) for url in urls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return list(scans.values())


def _scan(url: str) -> _Scan:
    began = time.monotonic()
    try:
        prefixes = list_caches([url])
    except CacheError as error:
        return _Scan([], failure=str(error).removeprefix("no server can be used: "))
    return _Scan(prefixes, time.monotonic() - began)


def _quoted(prefix: str) -> str:
    return f'"{escape_text(prefix)}"'
