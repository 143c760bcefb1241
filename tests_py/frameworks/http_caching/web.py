"""Apps behind the middleware, served by uvicorn in a thread of the tests."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from support.helpers import wait_until

Endpoint = Callable[[Request], Awaitable[Response]]


@contextmanager
def serving(endpoint: Endpoint, cache: Cache | AsyncCache, **options: Any) -> Iterator[httpx.Client]:
    """A client of uvicorn, which answers all that is asked with this endpoint, behind the middleware."""
    app = Starlette(routes=[Route("/{path:path}", endpoint, methods=["GET", "PUT", "POST"])])
    app.add_middleware(CacheMiddleware, cache=cache, **options)
    server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="critical", ws="none"))
    thread = threading.Thread(target=server.run)
    thread.start()
    wait_until(lambda: server.started)
    port = server.servers[0].sockets[0].getsockname()[1]
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60) as client:
            yield client
    finally:
        server.should_exit = True
        thread.join()


def at_once(client: httpx.Client, count: int, path: str = "/", **how: Any) -> list[httpx.Response]:
    """What so many get who ask at the same time."""

    async def ask() -> list[httpx.Response]:
        async with httpx.AsyncClient(base_url=client.base_url, trust_env=False, timeout=60) as many:
            return await asyncio.gather(*(many.get(path, **how) for _ in range(count)))

    return asyncio.run(ask())


class Said:
    """An endpoint that answers with the headers that the query says, and with how often it was called."""

    def __init__(self) -> None:
        self.calls = 0

    async def answer(self, request: Request) -> Response:
        self.calls += 1
        headers = dict(request.query_params)
        return Response(str(self.calls), int(headers.pop("status", 200)), headers)
