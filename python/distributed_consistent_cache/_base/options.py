"""Options and cache locations as people type them. `src/py/arguments/settings.rs` has their syntax."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from .._core import _Deployment, _parse_setting, split_urls

if TYPE_CHECKING:
    from collections.abc import Mapping

_LOCAL: Final = "local:"
_OTHER_CACHE_URL: Final = re.compile(r"(memory|unix|(redis|valkey)s?(\+\w+)?)://", re.IGNORECASE)
_BLANK: Final = object()


def lower_case(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with their names in lower case. Raises ValueError if two then have the same name."""
    lowered = {str(name).lower(): value for name, value in options.items()}
    if len(lowered) < len(options):
        raise ValueError("the settings have the same option in two letter cases: remove one")
    return lowered


def parse_values(options: Mapping[str, Any]) -> dict[str, Any]:
    """Replace text such as "5" or "False" with its value, and leave out blank options. Raises TypeError."""
    parsed = {name: _parse_setting(name, value, _BLANK) for name, value in options.items()}
    return {name: value for name, value in parsed.items() if value is not _BLANK}


def parse_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Like `parse_values`, for names in any letter case."""
    return parse_values(lower_case(options))


def trim(location: str) -> str:
    """Remove the byte order mark and the whitespace that a file adds to a URL."""
    return location.removeprefix("\ufeff").strip()


def check_encoding(location: str) -> None:
    """Raise ValueError for a URL from a UTF-16 file, which would otherwise pass for a plain name."""
    if ":\0" in location:
        raise ValueError("the URL looks like UTF-16; no cache was opened. Save it as UTF-8")


def is_local_url(location: str) -> bool:
    """Return whether a location is `local://NAME` or `local:NAME`."""
    return trim(location).lower().startswith(_LOCAL)


def local_name(location: str) -> str:
    """Return the name of a local cache, from its name or its URL. Raises ValueError for another cache's URL."""
    if _OTHER_CACHE_URL.match(trim(location)):
        # The URL is not shown, because it may hold a password.
        raise ValueError(
            'a local cache needs a name, such as "shop", not the URL of another cache; nothing was done. '
            "For a URL, use Cache.from_url(url) or `dccache fleet status --server URL`"
        )
    if not is_local_url(location):
        return location

    rest = trim(location)[len(_LOCAL) :]
    if not rest.startswith("//"):
        return rest

    name = unquote(rest.removeprefix("//").partition("?")[0].rstrip("/"))
    if not name:
        raise ValueError('local:// needs a name, as in "local://shop"; no cache was opened')
    return name


def with_database(url: str, database: int) -> str:
    """Return a server's URL with this database."""
    return url + ("&" if re.search(r"\?\w+=", url) else "?") + f"db={database}"


def spell_out_database(urls: list[str]) -> list[str]:
    """If only the last URL names a database, return the URLs one by one, each with that database."""
    each = [url for text in urls for url in split_urls(text)]
    together = [node.database for node in _Deployment.parse(" ".join(each)).data_nodes]
    alone = [node.database for url in each for node in _Deployment.parse(url).data_nodes]
    if not together or together == alone:
        return urls
    return [*(with_database(url, together[-1]) for url in each[:-1]), each[-1]]
