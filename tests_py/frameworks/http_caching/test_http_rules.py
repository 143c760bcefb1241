"""The middleware follows RFC 9111, rule by rule. The tests make plain ASGI calls and move the clock themselves."""

import asyncio
import time
from email.utils import formatdate
from types import SimpleNamespace

import pytest
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import StreamingResponse

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib import starlette as middleware_module
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from distributed_consistent_cache.contrib.starlette._http_date import parse_date

# Tue, 14 Nov 2023 22:13:20 GMT
START = 1_700_000_000
MINUTE = {"cache-control": "max-age=60"}


def date(offset):
    return formatdate(START + offset, usegmt=True)


def encode(headers):
    return [(name.encode(), value.encode()) for name, value in headers.items()]


class Site:
    """An app behind the middleware. It takes `delay` seconds for its headers, and `pause` after each body part."""

    def __init__(self):
        self.now, self.calls = START, 0
        self.status, self.headers, self.parts = 200, MINUTE, [b"page"]
        self.delay, self.pause, self.ends = 0, 0, True
        self.cache = Cache(nodes=1)
        self.middleware = CacheMiddleware(self.app, self.cache)

    async def app(self, scope, receive, send):
        self.calls += 1
        self.now += self.delay
        await send({"type": "http.response.start", "status": self.status, "headers": encode(self.headers)})
        for number, part in enumerate(self.parts, 1):
            more_body = number < len(self.parts) or not self.ends
            await send({"type": "http.response.body", "body": part, "more_body": more_body})
            self.now += self.pause

    def get(self, headers=None, method="GET", scope=None, receive=None):
        sent, calls = [], self.calls
        scope = {} if scope is None else scope
        scope.update(type="http", asgi={"spec_version": "2.4"}, method=method, path="/", headers=encode(headers or {}))

        async def send(message):
            sent.append(message)

        asyncio.run(self.middleware(scope, receive or asyncio.Event().wait, send))
        received = {name.decode().lower(): value.decode() for name, value in sent[0]["headers"]}
        assert len(received) == len(sent[0]["headers"]), "a header is repeated"
        body = b"".join(message["body"] for message in sent[1:])
        return SimpleNamespace(status=sent[0]["status"], headers=received, body=body, is_hit=calls == self.calls)

    def hit(self, headers=None, method="GET"):
        """Store the page, and return the answer to a second request."""
        self.get()
        response = self.get(headers, method)
        assert response.is_hit
        return response

    def is_stored(self):
        self.get()
        return self.get().is_hit


@pytest.fixture
def site(monkeypatch):
    site = Site()
    monkeypatch.setattr(middleware_module, "time", SimpleNamespace(time=lambda: site.now, monotonic=time.monotonic))
    return site


# ---- 4.2 and 5.1: age, freshness and Date


@pytest.mark.parametrize(
    ("headers", "delay", "age"),
    [
        pytest.param({}, 0, 0, id="new response"),
        pytest.param({}, 5, 5, id="response delay counts"),
        pytest.param({"age": "20"}, 0, 20, id="Age counts"),
        pytest.param({"age": "20"}, 5, 25, id="Age is relative to the request"),
        pytest.param({"date": date(-30)}, 0, 30, id="Date gives the apparent age"),
        pytest.param({"date": date(-30), "age": "20"}, 5, 35, id="apparent age is higher"),
        pytest.param({"date": date(-10), "age": "20"}, 5, 25, id="corrected Age is higher"),
        pytest.param({"date": date(30)}, 0, 0, id="future Date gives no negative age"),
        pytest.param({"date": "yesterday"}, 0, 0, id="invalid Date is ignored"),
        pytest.param({"age": "20, 40"}, 0, 20, id="first Age of a list counts"),
        pytest.param({"age": "old"}, 0, 0, id="non-numeric Age is ignored"),
        pytest.param({"age": "-20"}, 0, 0, id="negative Age is ignored"),
        pytest.param({"age": "20.5"}, 0, 0, id="fractional Age is ignored"),
    ],
)
def test_age_starts_at_the_corrected_initial_age_and_ends_freshness_at_max_age(site, headers, delay, age):
    site.headers, site.delay = MINUTE | headers, delay
    assert site.hit().headers["age"] == str(age)
    site.now += 59.5 - age
    assert site.get().headers["age"] == "59"
    site.now += 0.5
    assert not site.get().is_hit


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        pytest.param({"cache-control": "max-age=60, s-maxage=10"}, 10, id="s-maxage overrides max-age"),
        pytest.param({**MINUTE, "expires": date(-10)}, 60, id="max-age overrides Expires"),
        pytest.param({"cache-control": "max-age=10, max-age=60"}, 10, id="first max-age counts"),
        pytest.param({"expires": date(40)}, 40, id="Expires without Date"),
        pytest.param({"expires": date(40), "date": "today"}, 40, id="Expires with an invalid Date"),
        pytest.param({"expires": date(40), "date": date(-20)}, 40, id="Expires with a past Date"),
        pytest.param({"expires": date(40), "date": date(30)}, 10, id="Expires less a future Date"),
        pytest.param({"expires": date(40), "date": date(0), "age": "15"}, 25, id="Expires less Age"),
        pytest.param({"cache-control": "max-age=" + "9" * 400}, 2**31, id="overflow is capped"),
    ],
)
def test_freshness_lifetime_follows_the_response_headers(site, headers, seconds):
    site.headers = headers
    site.get()
    site.now += seconds - 1
    assert site.get().is_hit
    site.now += 1
    assert site.get({"cache-control": "only-if-cached"}).status == 504


@pytest.mark.parametrize(
    "headers",
    [
        {**MINUTE, "date": date(-60)},
        {**MINUTE, "age": "60, 0"},
        {**MINUTE, "age": "9" * 400},
        {"expires": date(-10), "date": date(-100)},
        {"expires": f"{date(60)}, {date(60)}"},
    ],
)
def test_response_that_is_stale_on_arrival_is_not_stored(site, headers):
    site.headers = headers
    assert not site.is_stored()


@pytest.mark.parametrize("length", [{}, {"content-length": "2"}])
def test_time_spent_on_the_body_counts_as_age(site, length):
    site.headers, site.parts, site.pause = MINUTE | length, [b"a", b"b"], 10
    assert site.hit().headers["age"] == "20"


def test_page_that_goes_stale_while_it_streams_is_not_stored(site):
    site.parts, site.pause = [b"a", b"b"], 30
    site.get()
    assert not [key for key in site.cache if key.startswith("page")]


def test_response_from_the_app_keeps_its_own_age_or_has_none(site):
    site.delay = 5
    assert "age" not in site.get().headers
    site.headers = MINUTE | {"age": "7"}
    assert site.get({"cache-control": "no-cache"}).headers["age"] == "7"


@pytest.mark.parametrize("directive", ["max-age=0", "min-fresh=100"])
def test_advisory_age_directive_of_a_request_is_ignored(site, directive):
    assert site.hit({"cache-control": directive}).body == b"page"


def test_stale_page_is_not_served_even_with_max_stale(site):
    site.get()
    site.now += 61
    assert not site.get({"cache-control": "max-stale"}).is_hit


def test_hit_keeps_the_date_of_the_app(site):
    site.headers = MINUTE | {"date": date(-3)}
    site.get()
    site.now += 10
    assert site.get().headers["date"] == date(-3)


def test_hit_has_no_date_header_if_the_app_sent_none(site):
    assert "date" not in site.hit().headers


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("Sun, 06 Nov 1994 08:49:37 GMT", 784111777),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 784111777),
        ("Sun Nov  6 08:49:37 1994", 784111777),
        ("SUN, 06 nov 1994 08:49:37 gmt", 784111777),
        ("Sunday, 01-Jan-73 00:00:00 GMT", 3250454400),
        ("Tuesday, 01-Jan-74 00:00:00 GMT", 126230400),
        ("Sat, 31 Dec 2016 23:59:60 GMT", 1483228799),
        ("Sun, 06 Nov 1994 08:49:37 CET", None),
        ("Sun, 06 Nov 1994 08:49:37 +0000", None),
        ("Sun, 06 Nov 94 08:49:37 GMT", None),
        ("Sun, 31 Nov 1994 08:49:37 GMT", None),
        ("Sun, 06 Nov 0000 08:49:37 GMT", None),
        ("0", None),
        ("", None),
    ],
)
def test_date_parser_accepts_the_three_http_formats_in_upper_or_lower_case_and_only_gmt(text, seconds):
    assert parse_date(text, START) == seconds


# ---- 3.1: stored headers


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Connection", "close"),
        ("Keep-Alive", "timeout=5"),
        ("Proxy-Authenticate", "Basic"),
        ("Proxy-Authentication-Info", "nextnonce=1"),
        ("Proxy-Authorization", "Basic YQ=="),
        ("Proxy-Connection", "close"),
        ("TE", "trailers"),
        ("Trailer", "server-timing"),
        ("Transfer-Encoding", "chunked"),
        ("Upgrade", "h2c"),
    ],
)
def test_hop_by_hop_header_reaches_only_the_connection_that_it_was_made_for(site, name, value):
    site.headers = MINUTE | {name: value}
    assert site.get().headers[name.lower()] == value
    assert site.get().headers.keys() == {"cache-control", "etag", "age"}


def test_headers_named_by_connection_are_not_stored_and_unknown_ones_are(site):
    site.headers = MINUTE | {"connection": "X-One ,x-two", "x-one": "1", "X-Two": "2", "x-three": "3"}
    assert site.hit().headers.keys() == {"cache-control", "etag", "age", "x-three"}


def test_body_with_a_transfer_coding_is_not_stored(site):
    site.headers = MINUTE | {"transfer-encoding": "gzip, chunked"}
    assert not site.is_stored()


# ---- 3.3: incomplete responses


@pytest.mark.parametrize("length", ["3", "5", "-4", "four", "4, 5", "9" * 5000], ids=lambda text: text[:5])
@pytest.mark.parametrize("parts", [[b"page"], [b"pa", b"ge"]])
def test_body_that_contradicts_content_length_is_passed_on_but_not_stored(site, length, parts):
    site.headers, site.parts = MINUTE | {"content-length": length}, parts
    assert site.get().body == b"page"
    assert not site.get().is_hit


@pytest.mark.parametrize("length", [{}, {"content-length": "8"}])
def test_body_without_an_end_is_passed_on_but_not_stored(site, length):
    site.headers, site.ends = MINUTE | length, False
    assert site.get().body == b"page"
    assert not site.get().is_hit


def test_partial_content_is_not_stored(site):
    site.status, site.headers = 206, MINUTE | {"content-range": "bytes 0-3/8"}
    assert not site.is_stored()


@pytest.mark.parametrize("status", [200, 204, 301])
def test_response_with_an_empty_body_is_stored(site, status):
    site.status, site.parts = status, [b""]
    assert site.hit().status == status


def test_stream_that_stops_because_its_client_left_is_not_stored(site):
    async def app(scope, receive, send):
        async def parts():
            yield b"half"
            await receive()

        await StreamingResponse(parts(), headers=MINUTE)(scope, receive, send)

    async def disconnect():
        return {"type": "http.disconnect"}

    site.middleware = CacheMiddleware(app, site.cache)
    assert site.get(receive=disconnect).body == b"half"
    assert site.get({"cache-control": "only-if-cached"}).status == 504


@pytest.mark.parametrize("sent", [[], [b"half"]])
def test_stream_that_fails_behind_another_middleware_is_not_stored(site, sent):
    async def parts():
        for part in sent:
            yield part
        raise LookupError

    async def dispatch(request, call_next):
        return await call_next(request)

    inner = BaseHTTPMiddleware(StreamingResponse(parts(), headers=MINUTE), dispatch)
    site.middleware = CacheMiddleware(inner, site.cache)
    with pytest.raises(LookupError):
        site.get()
    assert site.get({"cache-control": "only-if-cached"}).status == 504


# ---- 4.3.2: conditional requests


@pytest.mark.parametrize("is_stored", [True, False])
def test_304_has_the_headers_of_the_200_except_those_that_describe_the_body(site, is_stored):
    kept = MINUTE | {"content-location": "/en", "date": date(0), "etag": '"7"', "expires": date(60), "vary": "accept"}
    kept |= {"last-modified": date(-9), "content-security-policy": "default-src 'self'"}
    body = {"content-type": "text/html", "Content-Length": "4", "content-encoding": "br", "content-language": "en"}
    site.headers = kept | body
    if is_stored:
        site.get()
    response = site.get({"if-none-match": '"7"'})
    assert (response.status, response.body) == (304, b"")
    assert response.headers == kept | ({"age": "0"} if is_stored else {})


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize(
    ("headers", "since", "status"),
    [
        pytest.param({"last-modified": date(-20)}, date(-20), 304, id="equal to Last-Modified"),
        pytest.param({"last-modified": date(-20)}, date(-19), 304, id="after Last-Modified"),
        pytest.param({"last-modified": date(-20)}, date(-21), 200, id="before Last-Modified"),
        pytest.param({"last-modified": date(-20), "date": date(-5)}, date(-10), 304, id="Last-Modified overrides Date"),
        pytest.param({"date": date(-5)}, date(-5), 304, id="equal to Date"),
        pytest.param({"date": date(-5)}, date(-6), 200, id="before Date"),
        pytest.param({}, date(0), 304, id="equal to the time of receipt"),
        pytest.param({"age": "20"}, date(-1), 200, id="before the time of receipt"),
        pytest.param({}, "Tuesday, 14-Nov-23 22:13:20 GMT", 304, id="obsolete format"),
        pytest.param({}, "tomorrow", 200, id="invalid date is ignored"),
        pytest.param({}, f"{date(0)}, {date(0)}", 200, id="list is ignored"),
    ],
)
def test_if_modified_since_decides_between_200_and_304(site, method, headers, since, status):
    site.headers = MINUTE | headers
    assert site.hit({"if-modified-since": since}, method).status == status


@pytest.mark.parametrize(("etag", "since", "status"), [('"other"', date(0), 200), ('"7"', date(-99), 304)])
def test_if_none_match_overrides_if_modified_since(site, etag, since, status):
    site.headers = MINUTE | {"etag": '"7"', "last-modified": date(-20)}
    assert site.hit({"if-none-match": etag, "if-modified-since": since}).status == status


@pytest.mark.parametrize("condition", [{"if-modified-since": date(0)}, {"if-none-match": "*"}])
@pytest.mark.parametrize("status", [301, 404])
def test_conditions_apply_only_to_a_stored_200(site, status, condition):
    site.status = status
    assert site.hit(condition).status == status


def test_if_modified_since_is_left_to_the_app_on_a_miss(site):
    assert site.get({"if-modified-since": date(0)}).body == b"page"


def test_304_from_the_app_is_passed_on_but_not_stored(site):
    site.status, site.parts = 304, [b""]
    assert site.get({"if-modified-since": date(0)}).status == 304
    assert not site.get().is_hit


# ---- the scope, and pages of other versions


@pytest.mark.parametrize("headers", [MINUTE, {}])
def test_app_shares_the_scope_with_outer_middleware_but_sees_no_bypass_extension(site, headers):
    async def app(scope, receive, send):
        scope["route"] = list(scope["extensions"])
        await site.app(scope, receive, send)

    site.headers, site.middleware = headers, CacheMiddleware(app, site.cache)
    scope = {"extensions": {"http.response.pathsend": {}, "tls": {}}}
    site.get(scope=scope)
    assert scope["route"] == ["tls"]
    assert list(scope["extensions"]) == ["http.response.pathsend", "tls"]


# ---- 4.3.5: responses without a body


@pytest.mark.parametrize(
    ("status", "changed", "is_kept"),
    [
        (200, {}, True),
        (200, {"content-length": "4"}, True),
        (200, {"etag": '"2"'}, False),
        (200, {"last-modified": date(-5)}, False),
        (200, {"content-length": "5"}, False),
        (304, {"content-length": "0"}, True),
        (304, {"etag": '"2"'}, False),
        (503, {"etag": '"2"'}, True),
    ],
)
def test_head_response_with_another_validator_invalidates_the_stored_page(site, status, changed, is_kept):
    site.headers = MINUTE | {"etag": '"1"', "last-modified": date(-20)}
    site.get()

    site.status = status
    site.headers = site.headers | changed
    site.get({"cache-control": "no-cache"}, "HEAD")
    assert site.get().is_hit is is_kept
