"""The rules of a shared HTTP cache (RFC 9111), without I/O. Used by `starlette.py`.

`Request` gives the cache key, matches `Vary`, evaluates preconditions, and decides whether a response may be stored.
`Page` is a stored response. Times are in seconds since 1970. Section numbers refer to RFC 9111.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..._keys.text import without_hash_tag
from ._http_credentials import credentials_of
from ._http_date import parse_date

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

# Part of each key. The prefix "page2:" stays, because the report knows pages by it.
_KEY_VERSION: Final = 3
# Every page has this tag, so clearing it invalidates all pages.
ALL_PAGES: Final = "pages"
# Statuses that are cacheable if the response has an explicit lifetime.
_STATUSES: Final = {200, 203, 204, 300, 301, 302, 307, 308, 404, 405, 410, 414, 501}
# Statuses that `stale-if-error` applies to.
ERROR_STATUSES: Final = {500, 502, 503, 504}
# Statuses that can delete a stored page: see `Request.withdraws`. "Gone" means that the URL has no page for any client.
# A refusal or a redirect may apply to this client only.
_GONE_STATUSES: Final = {404, 410, 451}
REFUSAL_STATUSES: Final = _GONE_STATUSES | {301, 302, 303, 307, 308, 401, 402, 403}
# Statuses that bring new content.
_CONTENT_STATUSES: Final = {200, 203, 204}
# Larger ages and lifetimes are capped at this value, which stands for infinity.
_SECONDS_MAX: Final = 2.0**31
_SAFE_METHODS: Final = {"GET", "HEAD", "OPTIONS", "QUERY", "TRACE"}
# Range requests and requests with these preconditions bypass the cache.
_CONDITIONS: Final = {"range", "if-match", "if-unmodified-since"}
# Headers that are not stored (3.1), besides those that Connection names. Age is computed for each hit, and trailers are
# not stored.
_UNSTORED_HEADERS: Final = {
    "age",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
}
# Headers that describe the body, which a 304 leaves out (RFC 9110, 15.4.5).
_BODY_HEADERS: Final = {
    b"content-digest",
    b"content-disposition",
    b"content-encoding",
    b"content-language",
    b"content-length",
    b"content-md5",
    b"content-range",
    b"content-type",
    b"repr-digest",
    b"trailer",
    b"transfer-encoding",
}
# A pseudo-header with the names of a request's credentials. Every page varies by it, unless it is public.
_CREDENTIALS: Final = ":credentials"
_LENGTH: Final = re.compile(r"[0-9]{1,19}")
_DIRECTIVE: Final = re.compile(r'([^\s,;="]+)(?:\s*=\s*("[^"]*"|[^\s,]*))?')
_FORWARDED_HOST: Final = re.compile(r"host=([^;,]*)", re.IGNORECASE)
_ETAG: Final = re.compile(r'"[^"]*"')


def by_name(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Return headers by lower-case name, with repeated headers joined by commas."""
    found: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name = raw_name.decode("latin-1").lower()
        value = raw_value.decode("latin-1").strip()
        found[name] = f"{found[name]}, {value}" if name in found else value
    return found


def directives(headers: Mapping[str, str]) -> dict[str, str]:
    """Parse the Cache-Control directives. The first occurrence of a name wins."""
    found = _DIRECTIVE.findall(headers.get("cache-control", ""))
    return {name.lower(): value.strip('"') for name, value in reversed(found)}


def _split_list(header: str) -> list[str]:
    return [name.strip() for name in header.split(",") if name.strip()]


def _parse_seconds(text: str) -> float:
    """Parse a number of seconds. Anything but a non-negative integer counts as 0."""
    return min(float(text), _SECONDS_MAX) if text.isdecimal() else 0.0


def _freshness_lifetime(cache_control: Mapping[str, str], headers: Mapping[str, str], date: float) -> float:
    """Return the freshness lifetime (4.2.1) of a response that is dated `date`, in seconds."""
    seconds = cache_control.get("s-maxage", cache_control.get("max-age"))
    if seconds is not None:
        return _parse_seconds(seconds)

    expires = parse_date(headers.get("expires", ""), date)
    return 0.0 if expires is None else min(expires - date, _SECONDS_MAX)


def _date_or(text: str, default: float) -> float:
    date = parse_date(text, default)
    return default if date is None else date


def _has_plain_framing(headers: Mapping[str, str]) -> bool:
    """Return whether the body's length can be checked, and the body is readable without Transfer-Encoding."""
    is_chunked_at_most = headers.get("transfer-encoding", "chunked").lower() == "chunked"
    return is_chunked_at_most and _LENGTH.fullmatch(headers.get("content-length", "0")) is not None


def not_modified_headers(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers of a 304, given those of the 200 that it stands for."""
    return [(name, value) for name, value in headers if name.lower() not in _BODY_HEADERS]


class Page(NamedTuple):
    """A stored response."""

    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes
    # When its age was 0, and when it becomes stale.
    made_at: float
    stale_at: float
    # The time that If-Modified-Since is compared with.
    modified_at: int
    # The request headers that the response varies by, with the values that it was made for. None if absent.
    varies: dict[str, str | None]
    tags: list[str]

    @property
    def length(self) -> int | None:
        """The Content-Length of the response, if it has one."""
        length = by_name(self.headers).get("content-length")
        return None if length is None else int(length)

    @property
    def is_public(self) -> bool:
        """Whether clients with different cookies share the page."""
        return _CREDENTIALS not in self.varies and "cookie" not in self.varies

    def age(self, now: float) -> int:
        """Return the current age (4.2.3) in whole seconds."""
        return max(0, int(now - self.made_at))

    def is_fresh(self, now: float) -> bool:
        """Return whether the page's age is below its freshness lifetime (4.2)."""
        return now < self.stale_at

    def usable_until(self) -> float:
        """Return until when the page may be sent in place of an error: `stale-if-error`, in RFC 5861."""
        cache_control = directives(by_name(self.headers))
        if cache_control.keys() & {"must-revalidate", "proxy-revalidate"}:
            return self.stale_at
        return self.stale_at + _parse_seconds(cache_control.get("stale-if-error", ""))

    def is_outdated_by(self, status: int, raw_headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return whether a response without a body, to a HEAD or with 304, describes other content (4.3.5)."""
        own = by_name(self.headers) | {"content-length": str(len(self.body))}
        new = by_name(raw_headers)
        names = ("etag", "last-modified") if status == 304 else ("etag", "last-modified", "content-length")
        return any(
            new[name].removeprefix("W/") != own.get(name, "").removeprefix("W/") for name in names if name in new
        )

    def with_body(self, body: bytes) -> Page:
        """Return the page with its body, and with an ETag if it had none."""
        if "etag" in by_name(self.headers):
            return self._replace(body=body)
        etag = f'"{hashlib.blake2b(body, digest_size=16).hexdigest()}"'
        return self._replace(body=body, headers=[*self.headers, (b"etag", etag.encode())])


class Request:
    """The parts of a request that matter for caching."""

    def __init__(self, scope: Mapping[str, Any], credential_headers: tuple[str, ...] = ()) -> None:
        """scope: the ASGI connection scope. credential_headers: the site's extra headers that identify a client."""
        self.path = scope["path"]
        self.method = scope["method"]
        self.headers = by_name(scope["headers"])
        self.cache_control = directives(self.headers)
        self.credentials = credentials_of(scope, self.headers, credential_headers)
        self.headers[_CREDENTIALS] = ",".join(self.credentials)

        host = self.headers.get("host") or scope.get("server")
        path = (scope.get("raw_path") or self.path.encode()).decode("latin-1")
        query = scope.get("query_string", b"").decode("latin-1")
        # An app behind a proxy may take its site and its links from these.
        forwarded = (
            self.headers.get("x-forwarded-host", host),
            self.headers.get("x-forwarded-prefix"),
            _FORWARDED_HOST.findall(self.headers["forwarded"]) if "forwarded" in self.headers else [],
        )

        # Raise `_KEY_VERSION` with the fields of `Page` or the rules for sharing: workers of two versions may
        # share a cache. The parts are quoted because the client chooses them: a host such as "shop/products" must not
        # name another page. `credential_headers` is in the key, because a worker that does not know one of them could
        # store one client's page as everyone's.
        parts = (scope.get("scheme", "http"), host, path, query, credential_headers, _KEY_VERSION)
        proxied = "" if forwarded == (host, None, []) else repr(forwarded)
        self.key = without_hash_tag(f"page2:{parts!r}{proxied}")

        # From HTTP/2 on, a body needs no length.
        is_typed_stream = "content-type" in self.headers and not scope.get("http_version", "1").startswith("1")
        length = self.headers.get("content-length")
        self.has_body = ("transfer-encoding" in self.headers or is_typed_stream) if length is None else length != "0"

    @property
    def is_unsafe(self) -> bool:
        """Whether the method may modify the resource."""
        return self.method not in _SAFE_METHODS

    @property
    def is_cacheable(self) -> bool:
        """Whether a stored page may answer the request, and its response may be stored."""
        is_unconditional = not self.headers.keys() & _CONDITIONS
        return self.method in {"GET", "HEAD"} and is_unconditional and "no-store" not in self.cache_control

    def matches(self, page: Page) -> bool:
        """Return whether a page of this URL matches the request's headers, according to its Vary header."""
        return all(self.headers.get(name) == value for name, value in page.varies.items())

    def accepts_on_error(self, page: Page, now: float) -> bool:
        """Return whether the client takes a usable page in place of an error. It may set a shorter limit."""
        limit = self.cache_control.get("stale-if-error")
        return "no-cache" not in self.cache_control and (limit is None or now < page.stale_at + _parse_seconds(limit))

    def withdraws(self, page: Page, status: int, now: float) -> bool:
        """Return whether the app's response to this request deletes a stored page, even one kept for stale-if-error."""
        if self.matches(page):
            return status in REFUSAL_STATUSES or status in _CONTENT_STATUSES

        # The page is for other clients, and the app may be refusing only this one. So it stays while it is fresh.
        if page.is_fresh(now):
            return status == 410
        return status in (_GONE_STATUSES if self.credentials else REFUSAL_STATUSES)

    def variant_key(self, page: Page) -> str:
        """Return the key of the variant for this request, given a page of the same URL that does not match."""
        values = repr([self.headers.get(name) for name in page.varies])
        return f"{self.key} {hashlib.blake2b(values.encode(), digest_size=16).hexdigest()}"

    def has_etag_of(self, page: Page) -> bool:
        """Return whether the client already has this page, according to If-None-Match."""
        client_etags = self.headers.get("if-none-match")
        if client_etags is None or page.status != 200:
            return False
        if client_etags == "*":
            return True

        etag = by_name(page.headers).get("etag", "").removeprefix("W/")
        return etag in _ETAG.findall(client_etags)

    def has(self, page: Page, now: float) -> bool:
        """Return whether the client already has a stored page (4.3.2). If-None-Match overrides If-Modified-Since."""
        if "if-none-match" in self.headers:
            return self.has_etag_of(page)
        if "if-modified-since" not in self.headers:
            return False

        since = parse_date(self.headers["if-modified-since"], now)
        return page.status == 200 and since is not None and page.modified_at <= since

    def draft(
        self, status: int, raw_headers: list[tuple[bytes, bytes]], requested_at: float, received_at: float
    ) -> Page | None:
        """Return a response as a page without its body, or None if it must not be stored.

        requested_at: when the app was called. received_at: when it sent the headers.
        """
        headers = by_name(raw_headers)
        cache_control = directives(headers)
        varies = {name.lower() for name in _split_list(headers.get("vary", ""))}

        if self.has_body:
            return None
        if status not in _STATUSES or "set-cookie" in headers or "*" in varies or not _has_plain_framing(headers):
            return None
        if cache_control.keys() & {"no-store", "private", "no-cache"}:
            return None
        if not (cache_control.keys() & {"s-maxage", "max-age"} or "expires" in headers):
            return None

        # Only `public` lets clients with different credentials share a page. Section 3.5 also accepts s-maxage, but
        # apps send that just to set a lifetime, on protected routes too.
        if "public" not in cache_control:
            if "authorization" in self.credentials or not varies.issuperset(self.credentials):
                return None
            varies.add(_CREDENTIALS)

        # A missing Date is not added: ASGI servers such as uvicorn add theirs regardless, and two would be invalid.
        date = _date_or(headers.get("date", ""), received_at)
        # If Age has several values, the first counts (5.1). The page was made that long before the request, or at its
        # Date if that is earlier (4.2.3).
        age = _parse_seconds(headers.get("age", "").partition(",")[0].strip())
        made_at = min(requested_at - age, date)
        stale_at = made_at + _freshness_lifetime(cache_control, headers, date)

        modified_at = int(_date_or(headers.get("last-modified", ""), date))
        unstored = _UNSTORED_HEADERS.union(_split_list(headers.get("connection", "").lower()))
        stored_headers = [
            (bytes(name), bytes(value)) for name, value in raw_headers if name.decode("latin-1").lower() not in unstored
        ]
        vary_values = {name: self.headers.get(name) for name in sorted(varies)}
        tags = [ALL_PAGES, self.path, *_split_list(headers.get("cache-tag", ""))]
        page = Page(status, stored_headers, b"", made_at, stale_at, modified_at, vary_values, tags)

        # A page that is stale already may still replace an error.
        return page if page.is_fresh(received_at) or received_at < page.usable_until() else None
