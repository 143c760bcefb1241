"""Cache-aside with plain GET, SET and DEL. The oracle must catch it, which shows that a scenario can find old rows."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from faults.history import Log
from faults.workloads import run_blocking
from faults.workloads.rows import TTL_SECONDS, Rows, kind_of
from support.topologies import HOST, Sentinels

ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)
# The cache's default timeout.
OPTIONS = {"socket_timeout": 0.25, "retry": Retry(NoBackoff(), 0), "protocol": 2}


def plain_client(url: str) -> Any:
    """The client of redis-py for a single server, a Cluster or `Sentinels`."""
    if url.startswith("redis+sentinel:"):
        addresses = [(HOST, int(address.rpartition(":")[2])) for address in urlsplit(url).netloc.split(",")]
        sentinel = redis.Sentinel(addresses, sentinel_kwargs={"password": Sentinels.SENTINEL_PASSWORD})
        return sentinel.master_for(Sentinels.SERVICE, password=Sentinels.PASSWORD, **OPTIONS)
    is_cluster = redis.Redis.from_url(url).info("cluster")["cluster_enabled"]
    return (redis.RedisCluster if is_cluster else redis.Redis).from_url(url, **OPTIONS)


class PlainRows(Rows):
    """Each row has one key, so every kind of invalidation is one DEL or SET. Several URLs are shards."""

    def connect(self, url: str, options: dict[str, Any]) -> None:
        self.log = Log(Path.cwd().parent, self.name, ERRORS)
        self._shards = [plain_client(one) for one in url.split()]

    def calls_for(self, row: int) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
        shard, key = self._shards[row % len(self._shards)], f"row:{row}"

        def store(value: Any) -> None:
            shard.set(key, json.dumps(value), ex=TTL_SECONDS)

        def read() -> Any:
            with contextlib.suppress(*ERRORS):
                if cached := shard.get(key):
                    return json.loads(cached)
            value = run_blocking(self.compute(row))
            with contextlib.suppress(*ERRORS):
                store(value)
            return value

        return read, store if kind_of(row) == "put" else lambda _: shard.delete(key)
