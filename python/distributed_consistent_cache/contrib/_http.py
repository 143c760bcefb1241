"""The rules of a shared HTTP cache (RFC 9111), without I/O. Used by `starlette.py`.

`Request` gives the cache key, matches `Vary` and `If-None-Match`, and decides whether a response may be stored. `Page`
is a stored response.
"""

from __future__ import annotations

import hashlib
import re
import time
from email.utils import formatdate, parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

# Every page has this tag, so clearing it invalidates all pages.
ALL_PAGES: Final = "pages"
# Statuses that are cacheable if the response has an explicit lifetime.
_STATUSES: Final = {200, 203, 204, 300, 301, 302, 307, 308, 404, 405, 410, 414, 501}
# Larger ages and lifetimes are capped at this value, which stands for infinity.
_SECONDS_MAX: Final = 2.0**31
_SAFE_METHODS: Final = {"GET", "HEAD", "OPTIONS", "QUERY", "TRACE"}
# Range requests and requests with these preconditions bypass the cache.
_CONDITIONS: Final = {"range", "if-match", "if-unmodified-since"}
_DIRECTIVE: Final = re.compile(r'([^\s,;="]+)(?:\s*=\s*("[^"]*"|[^\s,]*))?')
_ETAG: Final = re.compile(r'"[^"]*"')


def by_name(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Return headers by lower-case name, with repeated headers joined by commas."""
    found: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1").lower(), raw_value.decode("latin-1").strip()
        found[name] = f"{found[name]}, {value}" if name in found else value
    return found


def directives(headers: Mapping[str, str]) -> dict[str, str]:
    """Parse the Cache-Control directives. The first occurrence of a name wins."""
    found = _DIRECTIVE.findall(headers.get("cache-control", ""))
    return {name.lower(): value.strip('"') for name, value in reversed(found)}


def _names(listed: str) -> list[str]:
    return [name.strip() for name in listed.split(",") if name.strip()]


def _seconds(text: str, otherwise: float) -> float:
    return min(float(text), _SECONDS_MAX) if text.isdecimal() else otherwise


def _parse_date(date: str) -> float:
    """Parse an HTTP date into seconds since 1970. Raises ValueError for any other format."""
    moment = parsedate_to_datetime(date).timestamp()
    if formatdate(moment, usegmt=True) != date:
        raise ValueError(date)
    return moment


def _lifetime(cache_control: Mapping[str, str], headers: Mapping[str, str]) -> float:
    """Return the freshness lifetime of a response in seconds, counted from its creation."""
    seconds = cache_control.get("s-maxage", cache_control.get("max-age"))
    if seconds is not None:
        return _seconds(seconds, 0.0)
    try:
        made = _parse_date(headers["date"]) if "date" in headers else time.time()
        return min(_parse_date(headers["expires"]) - made, _SECONDS_MAX)
    except (KeyError, ValueError, OverflowError):
        return 0.0


class Page(NamedTuple):
    """A stored response."""

    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes
    made_at: float
    ttl: float
    # The request headers that the response varies by, with the values that it was made for.
    varies: dict[str, str]
    tags: list[str]

    @property
    def length(self) -> int | None:
        """The Content-Length of the response, if it has one."""
        said = by_name(self.headers).get("content-length", "")
        return int(said) if said.isdecimal() else None

    def age(self) -> int:
        """Return the age of the response in seconds."""
        return max(0, int(time.time() - self.made_at))

    def with_body(self, body: bytes) -> Page:
        """Return the page with its body, and with an ETag if it had none."""
        if "etag" in by_name(self.headers):
            return self._replace(body=body)
        etag = f'"{hashlib.blake2b(body, digest_size=16).hexdigest()}"'
        return self._replace(body=body, headers=[*self.headers, (b"etag", etag.encode())])


class Request:
    """The parts of a request that matter for caching."""

    def __init__(self, scope: Mapping[str, Any]) -> None:
        """scope: the ASGI connection scope."""
        self.path, self.method, self.headers = scope["path"], scope["method"], by_name(scope["headers"])
        self.cache_control = directives(self.headers)
        host = self.headers.get("host") or scope.get("server")
        path = (scope.get("raw_path") or self.path.encode()).decode("latin-1")
        query = scope.get("query_string", b"").decode("latin-1")
        # Change the "page:" prefix when the fields of `Page` change: workers of two versions may share a cache. The
        # parts are quoted because the client chooses them: a host such as "shop/products" must not name another page.
        self.key = f"page:{(scope.get('scheme', 'http'), host, path, query)!r}"

    @property
    def is_unsafe(self) -> bool:
        """Whether the method may modify the resource."""
        return self.method not in _SAFE_METHODS

    @property
    def is_cacheable(self) -> bool:
        """Whether a stored page may answer the request, and its response may be stored."""
        is_whole = not self.headers.keys() & _CONDITIONS
        return self.method in {"GET", "HEAD"} and is_whole and "no-store" not in self.cache_control

    def matches(self, page: Page) -> bool:
        """Return whether a page of this URL matches the request's headers, according to its Vary header."""
        return all(self.headers.get(name, "") == value for name, value in page.varies.items())

    def variant_key(self, page: Page) -> str:
        """Return the key of the variant for this request, given a page of the same URL that does not match."""
        values = repr([self.headers.get(name, "") for name in page.varies])
        return f"{self.key} {hashlib.blake2b(values.encode(), digest_size=16).hexdigest()}"

    def has(self, page: Page) -> bool:
        """Return whether the client already has this page, according to If-None-Match."""
        known = self.headers.get("if-none-match")
        if known is None or page.status != 200:
            return False
        return known == "*" or by_name(page.headers).get("etag", "").removeprefix("W/") in _ETAG.findall(known)

    def draft(self, status: int, raw_headers: list[tuple[bytes, bytes]]) -> Page | None:
        """Return a response as a page without its body, or None if it must not be stored."""
        headers = by_name(raw_headers)
        cache_control, varies = directives(headers), {name.lower() for name in _names(headers.get("vary", ""))}
        if status not in _STATUSES or "set-cookie" in headers or "*" in varies:
            return None
        if cache_control.keys() & {"no-store", "private", "no-cache"}:
            return None
        if not cache_control.keys() & {"public", "s-maxage"}:
            # Unless a response is public, it is neither stored from nor served to an authorized request.
            if "authorization" in self.headers:
                return None
            varies.add("authorization")
        age = _seconds(headers.get("age", "0"), _SECONDS_MAX)
        ttl = _lifetime(cache_control, headers) - age
        if ttl <= 0:
            return None
        kept = [(bytes(name), bytes(value)) for name, value in raw_headers if name.lower() != b"age"]
        asked = {name: self.headers.get(name, "") for name in sorted(varies)}
        tags = [ALL_PAGES, self.path, *_names(headers.get("cache-tag", ""))]
        return Page(status, kept, b"", time.time() - age, ttl, asked, tags)
