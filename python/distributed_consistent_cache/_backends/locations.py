"""Tells which backends have the same entries, however their URLs are spelled. Used by `shared.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .._base.options import local_name
from .._core import _Deployment
from .._from_url import local_query

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .._core import _Endpoint
    from .tracked_locations import Location

_DEFAULT_PREFIX: Final = "dcc:"
_LOOPBACK_NAMES: Final = frozenset({"localhost", "127.0.0.1", "::1"})


def of_servers(urls: str | list[str], options: Mapping[str, Any]) -> Location:
    """Return the location of a cache on servers: each address, with its database and the cache's prefix."""
    prefix = options.get("prefix", _DEFAULT_PREFIX)
    servers = _Deployment.parse(urls if isinstance(urls, str) else " ".join(urls))
    nodes = servers.data_nodes
    places = [(sentinel, nodes[0]) for sentinel in servers.sentinels] or zip(nodes, nodes, strict=True)
    return frozenset((_address(host), servers.service, node.database, prefix) for host, node in places)


def of_local(url: str, options: Mapping[str, Any]) -> Location:
    """Return the location of a `local:` cache."""
    query = local_query(url) if "://" in url else {}
    return frozenset({(local_name(url), query.get("prefix", options.get("prefix", _DEFAULT_PREFIX)))})


def _address(endpoint: _Endpoint) -> tuple[str, int | None]:
    name = endpoint.path or (endpoint.host or "").lower()
    return "localhost" if name in _LOOPBACK_NAMES else name, endpoint.port
