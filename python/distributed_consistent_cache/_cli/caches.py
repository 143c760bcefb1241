"""Finds the caches that share a command's servers. Each database and prefix has its own members and its own repair."""

import contextlib
import functools
import re
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Self
from urllib.parse import urlsplit

from .._base.options import with_database
from .._base.text import escape_text, wrapped
from .._core import (
    Cache,
    CacheError,
    ServerStatus,
    _Deployment,
    _list_databases,
    _sample_caches,
    _ServerOps,
    list_caches,
    look_at_servers,
    mask_urls,
)
from .absence import each_url
from .readiness import Address

_PROBE_REVIEW_SECONDS: Final = 2.0


class CacheName(NamedTuple):
    """Identifies a cache on given servers."""

    database: int
    prefix: str

    @classmethod
    def selected(cls, urls: list[str], prefix: str) -> Self:
        """Raises ValueError for Sentinels."""
        if "+sentinel://" in urls[0].lower():
            raise ValueError("this is for a fleet, and Sentinel manages its own servers; nothing was done")
        return cls(Address.parse(each_url(urls)[0]).database, prefix)

    def __str__(self) -> str:
        return f'"{escape_text(self.prefix)}"' + (f" in database {self.database}" if self.database else "")

    def urls(self, urls: list[str]) -> list[str]:
        """Return these servers' URLs with this cache's database."""
        urls = each_url(urls)
        if Address.parse(urls[0]).database == self.database:
            return urls
        return [with_database(url, self.database) for url in urls]

    def address(self, server: Address | None) -> Address | None:
        return server and server._replace(database=self.database)

    def observe(self, urls: list[str]) -> Cache[Any]:
        return look_at_servers(self.urls(urls), prefix=self.prefix)


def find_caches(urls: list[str], search: Callable[[list[str]], list[str]] = list_caches) -> list[CacheName]:
    """Scan every server that answers, because a restarted one is empty. Raises CacheError if none can be scanned."""
    databases = _list_databases(urls) or [CacheName.selected(urls, "").database]
    return [CacheName(number, prefix) for number in databases for prefix in search(CacheName(number, "").urls(urls))]


def members_of(cache: Cache[Any]) -> list[ServerStatus]:
    """Return the members, without a request."""
    return list(_ServerOps.peek(cache))


def id_of(url: str, members: list[ServerStatus]) -> int | None:
    """Return the id of the member with this URL, however it is spelled."""
    position = Address.parse(url).position_among(members)
    return None if position is None else members[position].id


def with_all_members(urls: list[str], prefix: str) -> list[str]:
    """Return these URLs, and those of the fleet's other members that answer.

    A restarted server may have been refilled for one cache only. The other caches can then be opened only elsewhere.
    """
    members, is_fleet = _members(urls, prefix)
    if not members and len(each_url(urls)) == 1:
        with contextlib.suppress(CacheError):
            others = (_members(name.urls(urls), name.prefix) for name in find_caches(urls))
            members, is_fleet = next((other for other in others if other[1]), ([], False))
    return functools.reduce(_with_member, members, urls) if is_fleet else urls


def _with_member(urls: list[str], member: ServerStatus) -> list[str]:
    """Return these URLs, and that of a member which answers. It gets the login and the options of the first."""
    urls = each_url(urls)
    # A URL may name the member's server with another database.
    server = Address.parse(member.url)[:2]
    is_listed = any(Address.parse(url)[:2] == server or id_of(url, [member]) is not None for url in urls)
    if is_listed or member.state == "down":
        return urls
    # All URLs must have a zone, or none.
    urls = [re.sub(r"(?i)(?<=[?&])zone=[^&]*&?", "", url).rstrip("?&") for url in urls]
    url = re.sub(r"(://(?:.*@)?)[^/?]*", lambda match: match[1] + urlsplit(member.url).netloc, urls[0], count=1)
    return [*urls, url if id_of(url, [member]) is not None else member.url]


def as_entry_points(urls: list[str]) -> list[str]:
    """Drop `replicas` if these URLs are too few for it. A command needs only one member of a fleet."""
    if (_Deployment.parse(" ".join(urls)).replicas or 0) <= len(each_url(urls)):
        return urls
    return [re.sub(r"(?i)([?&](?:replicas|write_quorum)=)\d+", r"\1", url) for url in urls]


def in_database_of(urls: list[str], new_url: str) -> str:
    """Give a new server's URL the database that all these URLs have, unless it has another than 0."""
    databases = {node.database for node in _Deployment.parse(" ".join(urls)).data_nodes}
    own = [node.database for node in _Deployment.parse(new_url).data_nodes]
    return with_database(new_url, *databases) if own == [0] and len(databases) == 1 and databases != {0} else new_url


def review_coverage(urls: list[str], prefix: str, *, names_others: bool = False, is_change: bool = False) -> None:
    """Name the URLs and the caches that a command leaves out. Raises CacheError for URLs of two separate fleets."""
    if not names_others and len(each_url(urls)) == 1:
        return
    try:
        selected = CacheName.selected(urls, prefix)
    except ValueError:
        return

    members, is_fleet = _members(urls, prefix)
    for url in each_url(urls) if is_fleet and len(each_url(urls)) > 1 else ():
        if id_of(url, members) is None:
            _review_outsider(url, prefix, members)

    if names_others and (is_fleet or (is_change and members)):
        with contextlib.suppress(CacheError):
            # A change visits every key anyway. A probe must not, so it can overlook a cache.
            found = find_caches(urls, list_caches if is_change else _sample_caches)
            if others := [str(name) for name in found if name != selected]:
                note(
                    f"these servers also hold {', '.join(others)}. To cover every cache, run `dccache fleet` with --all"
                )


def review_briefly(urls: list[str], prefix: str, *, names_others: bool) -> None:
    """`review_coverage` for a probe or a service, which must not wait for a long scan or a silent server."""

    def review() -> None:
        try:
            review_coverage(urls, prefix, names_others=names_others)
        except CacheError as error:
            note(escape_text(str(error)))
        except ValueError:
            # The command itself reports an invalid URL.
            return

    thread = threading.Thread(target=review, daemon=True)
    thread.start()
    thread.join(_PROBE_REVIEW_SECONDS)


def _members(urls: list[str], prefix: str) -> tuple[list[ServerStatus], bool]:
    """Return the members of the cache if there is one, and whether it is a fleet. Waits for no server to start."""
    if _list_databases(urls):
        with contextlib.suppress(CacheError), look_at_servers(urls, prefix=prefix) as cache:
            return members_of(cache), _ServerOps.peek(cache)[0].servers_may_fail is not None
    return [], False


def _review_outsider(url: str, prefix: str, members: list[ServerStatus]) -> None:
    addresses = {member.address for member in _members([url], prefix)[0]}
    if addresses and addresses.isdisjoint(member.address for member in members):
        raise CacheError(
            f"{mask_urls(url)} holds a separate cache with this prefix, which is unchanged. Give it its own command"
        )
    note(f"{escape_text(mask_urls(url))} is not a member, and is left out. Add it, or take it out of your URLs")


def note(text: str) -> None:
    """Print a remark that is no part of the result."""
    print(wrapped(f"Note: {text}."), file=sys.stderr)
