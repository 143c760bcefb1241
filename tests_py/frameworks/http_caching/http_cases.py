"""A proxy behind the middleware, for tests that were written for caches between a visitor and a server.

ORIGIN=http://127.0.0.1:8000 uvicorn http_cases:application
"""

import os
from typing import Any

import httpx
from starlette.requests import Request
from starlette.responses import Response

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware

# Hop-by-hop headers of a request. Those of a response reach the middleware, which must not store them.
CONNECTION = {"connection", "keep-alive", "transfer-encoding", "host"}
# The tests' client labels each request with these. The middleware would take them for credentials.
LABELS = {b"test-id", b"test-name", b"req-num"}
# The tests' server says so when it is asked as if for the first time. uvicorn knows no such status.
NOT_CONDITIONAL = 999

# Some of the answers leave a connection in disorder: each has its own.
LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=0)
CLIENT = httpx.AsyncClient(base_url=os.environ["ORIGIN"], trust_env=False, timeout=60, limits=LIMITS)


async def proxy(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] != "http":
        return
    request = Request(scope, receive)
    headers = [(name, value) for name, value in request.headers.items() if name not in CONNECTION] + scope["labels"]
    path = scope["raw_path"].decode() + (f"?{request.url.query}" if request.url.query else "")
    found = await CLIENT.request(request.method, path, headers=headers, content=await request.body())
    answer = Response(found.content, 500 if found.status_code == NOT_CONDITIONAL else found.status_code)
    # httpx has undone the transfer coding.
    answer.raw_headers = [
        (name.lower(), value) for name, value in found.headers.raw if name.lower() != b"transfer-encoding"
    ]
    await answer(scope, receive, send)


cached = CacheMiddleware(proxy, Cache(nodes=1, node_capacity="64MiB"))


async def application(scope: Any, receive: Any, send: Any) -> None:
    headers = scope.get("headers", [])
    labels = [header for header in headers if header[0] in LABELS]
    await cached(scope | {"headers": [one for one in headers if one not in labels], "labels": labels}, receive, send)
