"""Opens caches on servers, with a timeout that a busy machine does not reach.

A test uses the fixture `connect`, which also closes its caches. `open_cache` is for code that cannot take a fixture,
and for a cache that the test must be able to drop.
"""

import functools
from collections.abc import Awaitable, Callable
from typing import Any

from distributed_consistent_cache import AsyncCache, Cache
from support.helpers import wait_until

TIMEOUT_SECONDS = 20

Connect = Callable[..., Cache[Any]]

open_cache: Connect = functools.partial(Cache.connect, timeout=TIMEOUT_SECONDS)
open_local: Connect = functools.partial(Cache.local, timeout=TIMEOUT_SECONDS)
open_url: Connect = functools.partial(Cache.from_url, timeout=TIMEOUT_SECONDS)
open_async: Callable[..., Awaitable[AsyncCache[Any]]] = functools.partial(AsyncCache.connect, timeout=TIMEOUT_SECONDS)


def wait_until_live(cache: Cache[Any]) -> None:
    wait_until(lambda: all(server.state == "live" for server in cache.servers()))
