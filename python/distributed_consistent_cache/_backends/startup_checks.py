"""Checks a backend's location and options without connecting, so that a mistake raises at startup."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final

from .. import Cache, _core
from .._base.errors import is_about_replicas, is_about_url
from .._base.options import local_name
from .._from_url import local_fleet_options, local_options, node_count

if TYPE_CHECKING:
    from collections.abc import Mapping

_IN_PROCESS_ONLY: Final = (
    inspect.signature(Cache).parameters.keys() - inspect.signature(Cache.connect).parameters.keys()
)


def check_servers(location: str | list[str], options: dict[str, Any]) -> None:
    """Raise ValueError or TypeError for invalid arguments of `Cache.connect`."""
    urls = _core.split_urls(location if isinstance(location, str) else " ".join(location))
    _check_urls(urls)
    replicas = _core._review_settings(urls, options)
    _check_options(options | {"replicas": replicas}, servers=len(urls))


def check_local(location: str, options: dict[str, Any]) -> None:
    """Raise ValueError or TypeError for invalid arguments of `Cache.local`."""
    # This raises if the name is missing.
    local_name(location)

    if "://" in location:
        # `Cache.from_url` takes or ignores these.
        ignored = (_IN_PROCESS_ONLY | {"bypass", "replicas"}) - local_fleet_options(location)
        options = {name: value for name, value in options.items() if name not in ignored}

    merged_options = local_options(location, options)
    nodes = node_count(merged_options.pop("nodes", None))
    for size in ("memory", "node_capacity"):
        merged_options.pop(size, None)

    try:
        _check_options(merged_options, servers=nodes or 1)
    except ValueError as error:
        if nodes is None and is_about_replicas(error):
            raise ValueError(f"{error}. For several servers, add nodes to the URL: local://shop?nodes=3") from None
        raise


def _check_urls(urls: list[str]) -> None:
    # `urls_use_network` is False if a URL is invalid, or if all URLs are Unix sockets. The appended TCP URL rules out
    # the second case, so this only checks that the URLs parse.
    if not urls or not _core.urls_use_network(" ".join([*urls, "redis://localhost"])):
        # This raises the parser's error, before any connection is made.
        Cache.connect(urls, unsigned=True)

    zoned = [url for url in urls if _core._Deployment.parse(url).has_zones]
    if zoned and len(zoned) < len(urls):
        raise ValueError("only some URLs have a zone: add zone= to all of them, or to none")


def _check_options(options: Mapping[str, Any], servers: int) -> None:
    """Raise what `Cache.connect` would raise for these options, without connecting.

    The URLs are invalid on purpose: `connect` checks the options first, and its error about the URLs is ignored.
    """
    checked = {name: value for name, value in options.items() if name != "credentials"}
    try:
        Cache.connect(["invalid://"] * servers, **checked)
    except ValueError as error:
        if not is_about_url(error):
            raise
