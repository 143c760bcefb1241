"""Which requests share a page of `CacheMiddleware`."""

import asyncio

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware

CLIENTS = {
    "curl": "user-agent accept",
    "curl with HTTP/2": "user-agent accept connection upgrade http2-settings",
    "Chromium": """connection sec-ch-ua sec-ch-ua-mobile sec-ch-ua-platform upgrade-insecure-requests user-agent accept
        sec-fetch-site sec-fetch-mode sec-fetch-user sec-fetch-dest sec-purpose referer accept-encoding accept-language
        priority""",
    "Firefox": """user-agent accept accept-language accept-encoding dnt sec-gpc connection upgrade-insecure-requests
        sec-fetch-dest sec-fetch-mode sec-fetch-site sec-fetch-user priority te alt-used""",
}
PROXIES = {
    "none": "",
    "nginx": "x-real-ip x-forwarded-for x-forwarded-proto x-forwarded-host x-forwarded-port x-request-id x-scheme",
    "Cloudflare": "cf-ray cf-visitor cf-connecting-ip cf-ipcountry cdn-loop x-forwarded-for x-forwarded-proto",
    "AWS": "x-forwarded-for x-forwarded-proto x-forwarded-port x-amzn-trace-id x-amzn-tls-version",
}


def site(cache_control="max-age=60", vary=""):
    """Return a function that makes a GET, and returns the number of the app's call that has made its page."""
    calls = []

    async def app(scope, receive, send):
        calls.append(await receive())
        headers = [(b"cache-control", cache_control.encode()), (b"vary", vary.encode())]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": b"%d" % len(calls)})

    middleware = CacheMiddleware(app, Cache(nodes=1))

    def get(headers=None, body=b""):
        sent = []
        pairs = [(name.encode(), value.encode()) for name, value in {"host": "shop", **(headers or {})}.items()]

        async def receive():
            return {"type": "http.request", "body": body}

        async def send(message):
            sent.append(message)

        asyncio.run(middleware({"type": "http", "method": "GET", "path": "/", "headers": pairs}, receive, send))
        return int(sent[-1]["body"])

    return get


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("proxy", PROXIES)
def test_anonymous_request_hits(client, proxy):
    get = site()
    assert [get(), get(dict.fromkeys(f"{CLIENTS[client]} {PROXIES[proxy]}".split(), "shop"))] == [1, 1]


@pytest.mark.parametrize("name", ["x-partner-code", "x-shop", "accept-profile", "sec-code", "cf-access-client-id"])
def test_unknown_header_shares_only_a_public_page(name):
    get = site()
    assert [get({name: "acme"}), get(), get({name: "acme"})] == [1, 2, 3]
    get = site("public, max-age=60")
    assert [get({name: "acme"}), get()] == [1, 1]


@pytest.mark.parametrize("name", ["x-forwarded-host", "x-forwarded-prefix", "forwarded"])
def test_each_forwarded_site_has_its_own_pages(name):
    get = site()
    assert [get({name: f"host={host}"}) for host in "aba"] == [1, 2, 1]


@pytest.mark.parametrize("headers", [{"content-length": "3"}, {"transfer-encoding": "chunked"}])
def test_get_with_a_body_bypasses_the_cache(headers):
    get = site("public, max-age=60")
    assert [get(headers, b"tea"), get(), get(headers, b"tea"), get({"content-length": "0"})] == [1, 2, 3, 2]


def test_page_for_a_body_without_a_length_is_not_stored():
    get = site()
    assert [get(body=b"tea"), get()] == [1, 2]


def test_vary_tells_an_empty_header_from_an_absent_one():
    get = site(vary="accept-encoding")
    assert [get(), get({"accept-encoding": ""}), get()] == [1, 2, 1]


def test_page_that_lasts_over_a_century_is_stored():
    get = site(f"max-age={2**31 - 1}, stale-if-error={2**31 - 1}")
    assert [get(), get()] == [1, 1]
