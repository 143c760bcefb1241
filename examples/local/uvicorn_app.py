"""One cache for all workers of uvicorn.

    pip install uvicorn 'distributed-consistent-cache[local]'
    uvicorn --workers 4 uvicorn_app:application

Ask for http://127.0.0.1:8000/ada twice: whichever worker answers, the second answer comes from the cache.
"""

import asyncio
import json
import os
from typing import Any

from distributed_consistent_cache import AsyncCache, Cache

cache = AsyncCache(Cache.local("uvicorn-example", memory="64MiB"))


@cache.memoize(ttl=300)
async def report(user: str) -> dict[str, Any]:
    """A slow query. One worker runs it, and the others wait for its result."""
    await asyncio.sleep(0.1)
    return {"user": user, "made_by": os.getpid()}


async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
    """Answer a request."""
    if scope["type"] != "http":
        return
    answer = {"answered_by": os.getpid(), "report": await report(scope["path"].strip("/"))}
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": json.dumps(answer).encode()})
