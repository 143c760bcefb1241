"""One cache for all workers of gunicorn, with and without `--preload`.

    pip install gunicorn 'distributed-consistent-cache[local]'
    gunicorn --workers 4 gunicorn_app:application

Ask for http://127.0.0.1:8000/ada twice: whichever worker answers, the second answer comes from the cache.
"""

import json
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

from distributed_consistent_cache import Cache

cache = Cache.local("gunicorn-example", memory="64MiB")


@cache.memoize(ttl=300)
def report(user: str) -> dict[str, Any]:
    """A slow query. One worker runs it, and the others wait for its result."""
    time.sleep(0.1)
    return {"user": user, "made_by": os.getpid()}


def application(
    environ: dict[str, Any], start_response: Callable[[str, list[tuple[str, str]]], Any]
) -> Iterable[bytes]:
    """Answer a request."""
    answer = {"answered_by": os.getpid(), "report": report(environ["PATH_INFO"].strip("/"))}
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(answer).encode()]
