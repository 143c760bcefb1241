"""`CacheMiddleware` keeps the pages of clients with credentials apart."""

import asyncio
import time

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware

CREDENTIALS = [
    *("Authorization", "Proxy-Authorization", "Cookie", "X-Session-Id"),
    *("X-API-Key", "apikey", "api_key", "X-Goog-Api-Key", "Ocp-Apim-Subscription-Key", "X-Client-Id"),
    *("X-Token", "access_token", "Private-Token", "X-Amz-Security-Token", "X-Hasura-Admin-Secret"),
    *("Remote-User", "Remote-Groups", "X-Forwarded-Email", "X-Amzn-Oidc-Data", "X-MS-Client-Principal"),
    *("Cf-Access-Jwt-Assertion", "X-Consumer-ID", "X-Tenant-Id", "X-Org-Id", "eppn"),
    *("X-Passcode", "X-Pass", "X-Access-Code", "X-Telegram-Init-Data"),
    *("Client-Cert", "X-Forwarded-Client-Cert", "X-ARR-ClientCert", "SSL_CLIENT_S_DN"),
]
ANONYMOUS = ["User-Agent", "Sec-Fetch-User", "Accept", "DNT", "CDN-Loop", "X-Forwarded-For", "X-Request-Id"]


def encode(headers):
    return [(name.encode(), value.encode()) for name, value in headers.items()]


class Site:
    """Answers with the name of the client that it was called for."""

    def __init__(self, cache_control="max-age=60", vary="", cache=None, **options):
        self.headers = {"cache-control": cache_control, "vary": vary}
        self.cache = Cache(nodes=1) if cache is None else cache
        self.middleware = CacheMiddleware(self.app, self.cache, **options)

    async def app(self, scope, _receive, send):
        await asyncio.sleep(0)
        await send({"type": "http.response.start", "status": 200, "headers": encode(self.headers)})
        await send({"type": "http.response.body", "body": scope["name"].encode()})

    async def request(self, name, headers, **scope):
        sent = asyncio.LifoQueue()
        scope.update(type="http", method="GET", path="/", headers=encode(headers), name=name)

        await self.middleware(scope, asyncio.Event().wait, sent.put)
        return sent.get_nowait()["body"].decode()

    def get(self, name, headers, **scope):
        return asyncio.run(self.request(name, headers, **scope))

    def get_concurrently(self, clients):
        async def gather():
            return await asyncio.gather(*(self.request(name, headers) for name, headers in clients.items()))

        return asyncio.run(gather())


def clients_with(header):
    return {"ada": {header: "1"}, "bob": {header: "2"}, "visitor": {}, "eve": {header: "3"}, "empty": {header: ""}}


@pytest.mark.parametrize("cache_control", ["max-age=60", "max-age=0, s-maxage=60"])
@pytest.mark.parametrize("header", CREDENTIALS)
def test_client_with_credentials_shares_no_page(header, cache_control):
    site = Site(cache_control)

    for name, headers in clients_with(header).items():
        assert site.get(name, headers) == name
    assert site.get("next visitor", {}) == "visitor"


@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize("is_varied", [False, True])
@pytest.mark.parametrize("header", ["Authorization", "X-API-Key", "Cookie"])
def test_concurrent_clients_get_their_own_pages(header, is_varied, order):
    site = Site(vary=header if is_varied else "")
    clients = dict(order([("visitor", {}), ("ada", {header: "1"}), ("bob", {header: "2"})]))

    assert site.get_concurrently(clients) == list(clients)


@pytest.mark.parametrize("header", ANONYMOUS)
def test_ordinary_header_is_no_credential(header):
    site = Site()
    site.get("ada", {header: "1"})

    assert site.get("bob", {header: "2"}) == "ada"


def test_page_that_is_known_to_be_public_is_made_once_for_all_clients():
    site = Site("public, max-age=60")
    site.get("first visitor", {})
    site.cache.clear_tag("pages")

    assert set(site.get_concurrently(clients_with("Cookie"))) == {"ada"}
    assert site.get("bob", {"X-API-Key": "2"}) == "ada"


def test_client_with_credentials_does_not_end_stampede_protection_for_visitors():
    site = Site()
    site.get("ada", {"Cookie": "1"})

    assert site.get_concurrently({"first": {}, "second": {}}) == ["first", "first"]


def test_page_is_reused_for_equal_credentials_only_if_vary_names_them_all():
    site = Site(vary="Cookie")
    for name, headers in clients_with("Cookie").items():
        assert site.get(name, headers) == name

    assert site.get("bob again", {"Cookie": "2"}) == "bob"
    for key in "12":
        assert site.get(key, {"Cookie": "2", "X-API-Key": key}) == key


def test_certificate_from_the_asgi_server_is_a_credential():
    site = Site()

    for name, chain in {"ada": ["1"], "visitor": [], "bob": ["2"]}.items():
        assert site.get(name, {}, extensions={"tls": {"client_cert_chain": chain}}) == name


@pytest.mark.parametrize("given", [["X-Real-IP"], "x_real_ip", "HTTP_X_REAL_IP"])
@pytest.mark.parametrize("header", ["X-Real-IP", "X-API-Key"])
def test_new_credential_header_keeps_clients_apart_even_if_pages_were_stored_before_it_was_added(given, header):
    before = Site()
    before.get("earlier client", {"X-Real-IP": "0"})
    site = Site(cache=before.cache, credential_headers=given)

    for name, headers in clients_with(header).items():
        assert site.get(name, headers) == name


@pytest.mark.parametrize(("given", "error"), [("X-A, X-B", ValueError), ([b"x-a"], TypeError), (None, TypeError)])
def test_invalid_header_name_is_rejected(given, error):
    with pytest.raises(error, match="credential_headers"):
        Site(credential_headers=given)


def test_page_of_release_0_2_is_not_served_because_it_may_be_for_an_api_key():
    site = Site()
    page = (200, [], b"ada", time.time(), time.time() + 3600, 0, {"authorization": ""}, ["pages", "/"])
    site.cache.put("page2:('http', None, '/', '')", page)

    assert site.get("visitor", {}) == "visitor"
