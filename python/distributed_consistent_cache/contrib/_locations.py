"""Tells which backends have the same entries, however their URLs are spelled. Used by `_shared.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, unquote

from .._base.options import local_name
from .._core import split_urls
from .._from_url import local_query

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from .._tracking.locations import Location

_DEFAULT_PREFIX: Final = "dcc:"
_LOOPBACK_NAMES: Final = frozenset({"", "localhost", "127.0.0.1", "[::1]"})


def of_servers(urls: str | list[str], options: Mapping[str, Any]) -> Location:
    """Return the location of a cache on servers: each address, with its database and the cache's prefix."""
    prefix = options.get("prefix", _DEFAULT_PREFIX)
    listed = split_urls(urls if isinstance(urls, str) else " ".join(urls))
    return frozenset((database, prefix) for url in listed for database in _databases(url))


def of_local(url: str, options: Mapping[str, Any]) -> Location:
    """Return the location of a `local:` cache."""
    query = local_query(url) if "://" in url else {}
    return frozenset({(local_name(url), query.get("prefix", options.get("prefix", _DEFAULT_PREFIX)))})


def _databases(url: str) -> Iterator[tuple[str, ...]]:
    """Return the address, the Sentinel service and the database number of each host in a valid URL."""
    scheme, _, rest = url.strip().partition("://")
    scheme = scheme.lower()
    address, _, query = rest.partition("?")
    number = {name.lower(): value for name, value in parse_qsl(query)}.get("db", "")

    if scheme == "unix" or "socket" in scheme:
        yield unquote(address[address.find("/") :]), number or "0"
        return

    hosts, _, path = address.rpartition("@")[2].partition("/")
    is_sentinel = "sentinel" in scheme
    service, _, path = path.partition("/") if is_sentinel else ("", "", path)
    for host in hosts.lower().split(","):
        name, _, port = host.rpartition(":")
        if not port.isdigit() or ":" not in host:
            name = host
            port = "26379" if is_sentinel else "6379"
        yield "localhost" if name in _LOOPBACK_NAMES else name, port, service, number or path.strip("/") or "0"
