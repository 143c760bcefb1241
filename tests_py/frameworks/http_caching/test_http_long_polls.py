"""No request behind `CacheMiddleware` waits for the private response to another client."""

import asyncio

import httpx
import pytest
from starlette.responses import Response

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute import wait_limits
from distributed_consistent_cache.contrib.starlette import CacheMiddleware

ADA = {"Cookie": "session=ada"}
BOB = {"Cookie": "session=bob"}
DEADLINE_SECONDS = 60


class Inbox:
    """An app with two workers. A request with the header X-Poll stays open until `mail` is set."""

    def __init__(self, caches):
        self.cache = caches[0]
        workers = {id(cache): CacheMiddleware(self.app, cache) for cache in caches}
        self.workers = [workers[id(cache)] for cache in caches]
        self.headers = {"Cache-Control": "private, no-store"}
        self.is_polling = asyncio.Event()
        self.mail = asyncio.Event()

    async def app(self, scope, receive, send):
        if b"x-poll" in dict(scope["headers"]):
            self.is_polling.set()
            await self.mail.wait()
        await Response("mail", headers=self.headers)(scope, receive, send)

    async def get(self, worker, headers):
        transport = httpx.ASGITransport(self.workers[worker])
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
            return (await client.get("/inbox", headers=headers)).text

    async def get_during_poll(self, poller, headers):
        poll = asyncio.create_task(self.get(0, {**poller, "X-Poll": "1"}))
        await self.is_polling.wait()
        try:
            return await asyncio.wait_for(self.get(1, headers), DEADLINE_SECONDS)
        finally:
            self.mail.set()
            await poll


@pytest.fixture(params=["one worker", "two workers"])
def inbox(request, connect, start_server, monkeypatch):
    # A waiting request must not get its response by taking over.
    monkeypatch.setattr(wait_limits, "_TAKEOVER_SECONDS", 3600.0)
    if request.param == "one worker":
        return Inbox([Cache(nodes=1)] * 2)

    url = start_server().url
    return Inbox([connect(url), connect(url)])


@pytest.mark.parametrize(("poller", "other"), [(ADA, BOB), (ADA, {}), ({}, BOB), ({"Authorization": "Bearer 1"}, {})])
def test_request_does_not_wait_for_the_poll_of_another_client(inbox, poller, other):
    assert asyncio.run(inbox.get_during_poll(poller, other)) == "mail"


@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param([{"Cache-Control": "max-age=60"}], id="only for visitors"),
        pytest.param([{"Cache-Control": "public, max-age=60", "Vary": "Cookie"}], id="for each cookie"),
        pytest.param([{"Cache-Control": "public, max-age=60"}, {"Cache-Control": "private"}], id="no longer public"),
    ],
)
def test_user_does_not_wait_for_anothers_long_poll_if_the_earlier_page_was_not_public(inbox, earlier):
    async def main():
        for inbox.headers in earlier:
            for worker in (0, 1):
                await inbox.get(worker, {})
                inbox.cache.clear_tag("pages")
        return await inbox.get_during_poll(ADA, BOB)

    assert asyncio.run(main()) == "mail"
