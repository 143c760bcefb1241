"""The middleware keeps what HTTP lets a shared cache keep, calls the app once for many, and fails no request."""

import asyncio
import threading
import uuid
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from starlette.background import BackgroundTask
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from distributed_consistent_cache.testing import failing
from frameworks.http_caching.web import Said, at_once, serving
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS, Connect
from support.helpers import wait_until, wait_until_async


@pytest.fixture(params=["nodes", pytest.param("local", marks=outside.needs("server"))])
def cache(request: pytest.FixtureRequest) -> Iterator[Cache]:
    url = (
        "memory://?node_capacity=8MiB"
        if request.param == "nodes"
        else f"local://{uuid.uuid4().hex}?timeout={TIMEOUT_SECONDS}"
    )
    with Cache.from_url(url) as cache:
        yield cache


GOOD = {"Cache-Control": "max-age=60"}


def test_matching_etag_gets_a_304(cache: Cache) -> None:
    said = Said()
    with serving(said.answer, cache) as client:
        first = client.get("/", params=GOOD)
        etag = first.headers["etag"]
        assert etag.startswith('"')
        for known in (etag, f"W/{etag}", f'"other", {etag}', "*"):
            again = client.get("/", params=GOOD, headers={"If-None-Match": known})
            assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", etag)
            assert again.headers["cache-control"] == "max-age=60"
        assert client.get("/", params=GOOD, headers={"If-None-Match": '"other"'}).text == "1"
        head = client.head("/", params=GOOD)
        assert (head.content, head.headers["content-length"]) == (b"", "1")
        # One that the app gave stays.
        assert client.get("/", params={**GOOD, "ETag": 'W/"7"'}).headers["etag"] == 'W/"7"'
        assert client.get("/", params={**GOOD, "ETag": 'W/"7"'}, headers={"If-None-Match": '"7"'}).status_code == 304
        assert client.get("/nothing", headers={"Cache-Control": "only-if-cached"}).status_code == 504
    assert said.calls == 2


def test_vary_stores_a_page_per_header_value(cache: Cache) -> None:
    calls: list[str] = []

    async def greet(request: Request) -> Response:
        language = request.headers["accept-language"]
        calls.append(language)
        await asyncio.sleep(0.05)
        return Response(language, headers={**GOOD, "Vary": "Accept-Language"})

    languages = ["en", "fr", "de"]
    with serving(greet, cache) as client:
        for _ in range(2):
            for language in languages:
                answers = at_once(client, 10, headers={"Accept-Language": language})
                assert {answer.text for answer in answers} == {language}
    assert calls == languages


def test_concurrent_misses_of_a_page_call_the_app_once(cache: Cache) -> None:
    calls: list[int] = []

    async def slow(request: Request) -> Response:
        calls.append(1)
        await wait_until_async(lambda: len(calls) + cache.stats().compute_waits >= 50)
        return JSONResponse(len(calls), headers=GOOD)

    with serving(slow, cache) as client:
        answers = at_once(client, 50)
    assert {answer.text for answer in answers} == {"1"}
    assert len(calls) == 1


@pytest.mark.timing
def test_no_request_waits_for_an_uncacheable_or_failing_response() -> None:
    """All requests are in the app at once: otherwise none would leave it."""
    within = 0

    async def together(request: Request) -> Response:
        nonlocal within
        if first := within == 0:
            await asyncio.sleep(0.1)
        within += 1
        await wait_until_async(lambda: first or within >= 10)
        if request.url.path == "/fails":
            raise ValueError
        return Response("mine", headers={"Cache-Control": "private"})

    with serving(together, Cache(nodes=1)) as client:
        assert [answer.text for answer in at_once(client, 10)] == ["mine"] * 10
        within = 0
        assert {answer.status_code for answer in at_once(client, 10, "/fails")} == {500}


@pytest.mark.timing
def test_a_client_that_disconnects_does_not_affect_other_responses(cache: Cache) -> None:
    calls, may_answer = [], threading.Event()

    async def slow(request: Request) -> Response:
        calls.append(1)
        await wait_until_async(may_answer.is_set)
        return Response("whole", headers=GOOD)

    with serving(slow, cache) as client:
        with pytest.raises(httpx.ReadTimeout):
            client.get("/", timeout=0.2)
        threading.Timer(0.2, may_answer.set).start()
        assert [answer.text for answer in at_once(client, 5)] == ["whole"] * 5
    assert len(calls) == 1


def test_response_without_a_length_is_streamed_and_stored_when_complete(cache: Cache) -> None:
    is_read, calls = threading.Event(), []

    async def pieces(request: Request) -> Response:
        async def made() -> Any:
            calls.append(1)
            yield "one "
            await wait_until_async(is_read.is_set)
            yield "two"

        return StreamingResponse(made(), headers=GOOD)

    with serving(pieces, cache) as client:
        with client.stream("GET", "/") as answer:
            read = answer.iter_text()
            assert next(read) == "one "
            is_read.set()
            assert next(read) == "two"
        wait_until(lambda: client.get("/").headers.get("age") is not None)
        assert client.get("/").text == "one two"


def test_a_long_response_is_not_cached_and_background_tasks_delay_no_request() -> None:
    has_read, done = threading.Event(), []

    async def afterwards() -> None:
        await wait_until_async(has_read.is_set)
        done.append(1)

    async def long(request: Request) -> Response:
        return Response("x" * 2000, headers=GOOD, background=BackgroundTask(afterwards))

    with serving(long, Cache(nodes=1), body_max=1000) as client:
        assert client.get("/").text == "x" * 2000
        has_read.set()
        assert "age" not in client.get("/").headers
    has_read.clear()
    with serving(long, Cache(nodes=1)) as client:
        assert len(client.get("/").text) == len(client.get("/").text) == 2000
        has_read.set()
    assert len(done) == 3


def test_an_unsafe_method_or_a_cleared_tag_invalidates_the_page(cache: Cache) -> None:
    said = Said()
    with serving(said.answer, cache) as client:

        def calls() -> int:
            """How often the app was asked for the two pages."""
            before = said.calls
            client.get("/products/7", params={**GOOD, "Cache-Tag": "product:7, shop:3"})
            client.get("/products", params={**GOOD, "Cache-Tag": "product:7"})
            return said.calls - before

        assert (calls(), calls()) == (2, 0)
        client.put("/products/7", params={"status": "409"})
        assert calls() == 0
        client.put("/products/7")
        assert (calls(), calls()) == (1, 0)
        for tag, forgotten in {"/products": 1, "product:7": 2, "shop:3": 1, "pages": 2, "other": 0}.items():
            cache.clear_tag(tag)
            assert (tag, calls(), calls()) == (tag, forgotten, 0)


def test_page_may_share_a_tag_with_a_result_that_it_uses(cache: Cache) -> None:
    calls: list[int] = []

    @cache.memoize(ttl=60, tags=["row"])
    def row() -> int:
        return 7

    async def show(_: Request) -> Response:
        calls.append(row())
        return Response("7", headers={**GOOD, "Cache-Tag": "row"})

    with serving(show, cache) as client:
        assert [client.get("/").text for _ in range(2)] == ["7", "7"]
    assert calls == [7]


@pytest.mark.parametrize("tag", ["row", "/rows", "pages"])
def test_page_invalidated_during_rendering_is_not_stored(cache: Cache, tag: str) -> None:
    row, has_read, has_changed = ["old"], threading.Event(), threading.Event()

    async def read(request: Request) -> Response:
        found = row[0]
        has_read.set()
        await wait_until_async(has_changed.is_set)
        return Response(found, headers={**GOOD, "Cache-Tag": "row"})

    def change() -> None:
        has_read.wait()
        row[0] = "new"
        cache.clear_tag(tag)
        has_changed.set()

    with serving(read, cache) as client:
        changing = threading.Thread(target=change)
        changing.start()
        assert client.get("/rows").text == "old"
        changing.join()
        assert (client.get("/rows").text, client.get("/rows").headers["age"]) == ("new", "0")


def test_waiter_takes_over_from_a_cancelled_request() -> None:
    said = Said()
    cache = Cache(nodes=1)
    is_cancelled = asyncio.Event()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await is_cancelled.wait()
        await (await said.answer(Request(scope)))(scope, receive, send)

    async def main() -> None:
        app = httpx.ASGITransport(CacheMiddleware(answer, cache))
        async with httpx.AsyncClient(transport=app, base_url="http://test", params=GOOD) as client:
            asked = [asyncio.create_task(client.get("/")) for _ in range(5)]
            await wait_until_async(lambda: cache.stats().compute_waits >= 4)
            asked.pop(0).cancel()
            is_cancelled.set()
            assert {answer.text for answer in await asyncio.gather(*asked)} == {"1"}

    asyncio.run(main())


def test_response_compressed_by_other_middleware_is_stored() -> None:
    said = Said()

    async def dispatch(request: Request, call_next: Any) -> Response:
        return await call_next(request)

    # The inner one sends in pieces, so that the next does not know the length.
    inner = BaseHTTPMiddleware(Route("/", said.answer), dispatch)
    app = CacheMiddleware(GZipMiddleware(inner, minimum_size=1), Cache(nodes=1))

    async def ask(encoding: str) -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
            return await client.get("/", params=GOOD, headers={"Accept-Encoding": encoding})

    answers = [asyncio.run(ask(encoding)) for encoding in ("gzip", "identity") * 2]
    assert [answer.text for answer in answers] == ["1", "2"] * 2
    assert [answer.headers.get("content-encoding") for answer in answers] == ["gzip", None] * 2


def test_no_visitor_gets_the_page_of_another_session() -> None:
    async def greet(request: Request) -> Response:
        if request.query_params:
            request.session.update(request.query_params)
        return Response(request.session.get("user", "guest"), headers=GOOD)

    app = CacheMiddleware(SessionMiddleware(Route("/{path}", greet), secret_key="of a test"), Cache(nodes=1))

    async def main() -> None:
        transport = httpx.ASGITransport(app)
        users = {
            name: httpx.AsyncClient(transport=transport, base_url="http://test") for name in ("guest", "Ada", "Bob")
        }
        for name in ("Ada", "Bob"):
            await users[name].get("/login", params={"user": name})
        for _ in range(2):
            pages = {name: await user.get("/page") for name, user in users.items()}
            assert {name: page.text for name, page in pages.items()} == {name: name for name in users}

        # An old Starlette renews the session cookie in every response, and a response with a cookie is not stored.
        assert "age" in pages["guest"].headers
        for page in pages.values():
            assert ("age" in page.headers) == ("set-cookie" not in page.headers)

    asyncio.run(main())


def test_no_request_fails_while_all_nodes_are_down(cache: Cache) -> None:
    said = Said()
    with Cache(nodes=1) as cache, serving(said.answer, cache) as client:
        client.get("/", params=GOOD)
        with failing(cache):
            assert {answer.status_code for answer in at_once(client, 5, params=GOOD)} == {200}
            assert client.put("/").status_code == 200
        # The PUT's invalidation was retried, so the first page is gone.
        assert int(client.get("/", params=GOOD).text) > 1


@pytest.mark.fault
@outside.needs("server")
def test_a_server_that_dies_fails_no_request_and_its_cache_comes_back() -> None:
    server, said = servers.Server(), Said()
    with Cache.connect(server.url, timeout=TIMEOUT_SECONDS) as cache, serving(said.answer, AsyncCache(cache)) as client:
        assert client.get("/", params=GOOD).text == "1"
        server.kill()
        assert [client.get(f"/{number}", params=GOOD).status_code for number in range(3)] == [200] * 3
        assert client.put("/").status_code == 200
        server.start()
        wait_until(lambda: "age" in client.get("/", params=GOOD).headers)


def test_host_header_cannot_select_the_page_of_another_path(cache: Cache) -> None:
    async def path(request: Request) -> Response:
        return Response(request.scope["path"], headers=GOOD)

    with serving(path, cache) as client:
        client.get("/7", headers={"Host": "shop/products"})
        assert client.get("/products/7", headers={"Host": "shop"}).text == "/products/7"


def test_headers_added_for_one_client_reach_no_other() -> None:
    cache = Cache(nodes=1)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await wait_until_async(lambda: cache.stats().compute_waits >= 3)
        # The page is then not stored, and all waiters get the same response.
        cache.clear_tag("/")
        await Response("page", headers=GOOD)(scope, receive, send)

    middleware, sent = CacheMiddleware(app, cache), []

    async def send(message: Any) -> None:
        if "headers" in message:
            message["headers"].append((b"set-cookie", b"mine"))
            sent.append(message["headers"].count((b"set-cookie", b"mine")))

    async def main() -> None:
        scope = {"type": "http", "path": "/", "method": "GET", "headers": []}
        await asyncio.gather(*(middleware(scope, asyncio.Queue().get, send) for _ in range(4)))

    asyncio.run(main())
    assert sent == [1] * 4


@pytest.mark.parametrize("how", ["buffered", "streamed", "no-cache", "not inherited"])
def test_page_is_invalidated_with_a_result_that_it_has_used(cache: Cache, how: str) -> None:
    prices = iter("345")

    async def answer(_: Request) -> Response:
        price = await AsyncCache(cache).get_or_compute("price", lambda: next(prices), ttl=600)
        return StreamingResponse(iter([price]), headers=GOOD) if how == "streamed" else Response(price, headers=GOOD)

    with serving(answer, cache, inherit=how != "not inherited") as client:
        assert client.get("/", headers={"Cache-Control": "no-cache"} if how == "no-cache" else {}).text == "3"
        wait_until(lambda: "age" in client.get("/").headers)
        cache.remove("price")
        assert client.get("/").text == ("3" if how == "not inherited" else "4")


@outside.needs("server")
def test_page_is_a_guarded_fill_and_marked_as_a_computed_result(connect: Connect) -> None:
    server, said = servers.Server(), Said()

    async def answer(request: Request) -> Response:
        if not said.calls:
            # As if the page was removed, and its tombstone evicted.
            server.ask("DEL", *server.ask("KEYS", "dcc:page*"))
        return await said.answer(request)

    try:
        with connect(server.url, unsigned=True) as cache, serving(answer, cache) as client:
            assert [client.get("/", params=GOOD).text for _ in range(3)] == ["1", "2", "2"]
            [key] = server.ask("KEYS", "dcc:page*")
            # The top bit of the lifetime, which follows the 10 bytes of the mark and the timestamp.
            assert server.ask("GETBIT", key, 80) == 1
    finally:
        server.kill()
