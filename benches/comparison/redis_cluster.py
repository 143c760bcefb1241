"""A Django backend for redis-py's `RedisCluster`, with as few round trips as a program without Django would take."""

from collections.abc import Callable
from typing import Any

from django.core.cache.backends.redis import RedisCache
from redis import RedisCluster


class ClusterCache(RedisCache):  # type: ignore[misc]
    """OPTIONS["proxy_ports"] gives the port through which each primary is reached."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(location, {**params, "OPTIONS": {}})
        ports = params["OPTIONS"]["proxy_ports"]

        def through_proxy(address: tuple[str, int]) -> tuple[str, int]:
            host, port = address
            return host, ports.get(port, port)

        self._cluster = RedisCluster(url=location, address_remap=through_proxy)
        self._cache.get_client = lambda *_args, **_kwargs: self._cluster

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Django's own method would first ask whether the key exists."""
        return self._cluster.incr(self.make_and_validate_key(key, version), delta)

    def get_or_set(self, key: str, default: Callable[[], Any], timeout: float) -> Any:
        """Django's own method would read the key again after storing it."""
        if (value := self.get(key)) is None:
            value = default()
            self.set(key, value, timeout)
        return value
