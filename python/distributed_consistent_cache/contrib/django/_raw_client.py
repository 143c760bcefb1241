"""`cache.client`, through which `django_redis.get_redis_connection` gets a redis-py client."""

from __future__ import annotations

import contextlib
import functools
import logging
import re
from typing import TYPE_CHECKING, Any, Final, NoReturn

from ..._backends.redis_settings import path_of
from ..._backends.shared import Shared
from ..._base.options import lower_case
from ..._core import CacheError, _CacheInfo, _Deployment, _ServerOps

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# Arguments of redis-py's pool that mean nothing to the cache, but that the application's own commands may rely on.
_POOL_OPTIONS: Final = frozenset(
    """
    client_name decode_responses encoding encoding_errors health_check_interval max_connections protocol retry
    retry_on_error retry_on_timeout socket_keepalive socket_keepalive_options socket_read_size
    """.split()  # noqa: SIM905 - a list would take a line for each name
)
_USE_ANOTHER_ENTRY: Final = "Use an entry of CACHES with a single server, Sentinel or a Cluster"

# Pairs of settings and the client made from them. Django creates a backend for each thread, and all must share a pool.
_clients: Final[list[tuple[object, Any]]] = []


class RawClients:
    """Stands in for the client object of django-redis. It has only `get_client`."""

    def __init__(self, shared: Shared, options: Mapping[str, Any]) -> None:
        self._shared = shared
        self._options = lower_case(options)

    def get_client(self, write: bool = True, tried: object = None) -> Any:
        """Return a redis-py client with the cache's server, database, login and TLS settings.

        It is for the application's own keys: cached entries have other names and another format. It is a `RedisCluster`
        on a Cluster, and always uses primaries. Both arguments are accepted for django-redis, and have no effect.

        After its `flushall()` or `flushdb()`, the next read of this process finds no flushed entry. Its `lock()` makes
        reads current, as the backend's does.

        Raises NotImplementedError, and logs it once, on a fleet, on an in-process cache and without redis-py.
        """
        cache = self._shared.cache()
        if not _CacheInfo.is_on_servers(cache):
            _refuse(f"the cache is in this process, and has no server. {_USE_ANOTHER_ENTRY}")
        if (deployment := _Deployment.of(cache)) is None:
            _refuse(f"the cache is on a fleet, where no server has all keys. {_USE_ANOTHER_ENTRY}")

        # `is_cluster` can change: a server that was down at first may turn out to be a node of a Cluster, which needs
        # a new client.
        source = (self._shared, deployment.is_cluster, self._options)
        for known_source, client in _clients:
            if known_source == source:
                return client

        client = self._make_client(deployment)
        for command in ("FLUSHALL", "FLUSHDB"):
            _after_reply(client, command, _refresh_caches)
        # After taking a lock, the caller must see the previous holder's writes. redis-py's `lock()` is a SET with NX,
        # which the reply does not show. So every SET counts as taking a lock.
        for command in ("SET", "SETNX"):
            _after_reply(client, command, functools.partial(_ServerOps.note_lock_taken, cache))

        _clients.append((source, client))
        return client

    def _make_client(self, deployment: _Deployment) -> Any:
        try:
            from redis import connection

            from ._redis_py import make_client
        except ImportError:
            _refuse("redis-py 4.5 or later is not installed. Run `pip install redis`")

        # As in redis-py, the URL takes precedence.
        url_options = re.findall(r"[?&](\w+)=([^&]*)", self._shared._location[0])
        query = "&".join(f"{name}={value}" for name, value in url_options if name in _POOL_OPTIONS)
        pool_options = lower_case(self._options.get("connection_pool_kwargs") or {})
        parse_url: Any = connection.parse_url
        given = {**self._options, **pool_options, **parse_url(f"redis://?{query}")}
        options = {name: value for name, value in given.items() if name in _POOL_OPTIONS}

        pool_class = self._options.get("connection_pool_class") or self._options.get("pool_class") or ""
        has_blocking_pool = path_of(pool_class).endswith(".BlockingConnectionPool")
        if has_blocking_pool and "timeout" in pool_options:
            options["timeout"] = pool_options["timeout"]

        credentials = self._shared._options.get("credentials")
        return make_client(deployment, options, has_blocking_pool=has_blocking_pool, credentials=credentials)


def _after_reply(client: Any, command: str, action: Callable[[], None]) -> None:
    """Run an action after each reply to a command, in pipelines too. On a Cluster, each node's reply counts."""
    is_cluster = hasattr(client, "cluster_response_callbacks")
    parse = (client.cluster_response_callbacks if is_cluster else client.response_callbacks).get(command)

    def callback(reply: object, **options: Any) -> object:
        action()
        return reply if parse is None else parse(reply, **options)

    client.set_response_callback(command, callback)


def _refresh_caches() -> None:
    """Make all backends notice a flush now. Their URLs do not tell which of them use the flushed server."""
    for cache in Shared.open_caches():
        # A closed cache raises CacheError, and needs no refresh.
        with contextlib.suppress(CacheError):
            if _CacheInfo.is_on_servers(cache):
                _ServerOps.refresh(cache)


def _refuse(reason: str) -> NoReturn:
    message = f"get_redis_connection() and cache.client.get_client() have no client, so no command is sent: {reason}"
    _log_once(message)
    raise NotImplementedError(message)


# The error is logged too, because callers such as rate limiters catch every exception and go on.
@functools.cache
def _log_once(message: str) -> None:
    _LOG.error("%s", message)
