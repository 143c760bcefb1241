"""This cache and other clients of a server, each as a `get` and a `put` of `RECORD`."""

import contextlib
import getpass
import importlib
import pickle
import socket
from collections.abc import Callable
from typing import Any, NamedTuple

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback

from .setup import new_folder, unix_url
from .values import PROTOCOL, RECORD, SIGNING_KEY


class Client(NamedTuple):
    """The calls of one side. Each takes a key."""

    get: Callable[[str], object]
    put: Callable[[str], object]


def connect(url: str | list[str], **options: Any) -> Cache[Any]:
    """Connect with a signing key, as the framework backends do over TCP. A busy machine must not cause timeouts."""
    return Cache.connect(url, signing_key=SIGNING_KEY, timeout=20, **options)


def this(cache: Cache[Any]) -> Client:
    """Return the calls of this cache. Like those of every other side, each pays for one Python function."""
    return Client(lambda key: cache.get(key), lambda key: cache.put(key, RECORD))  # noqa: PLW0108


def pickling(client: Any) -> Client:
    """Return the calls of a client that stores bytes."""
    return Client(
        lambda key: pickle.loads(client.get(key)), lambda key: client.set(key, pickle.dumps(RECORD, PROTOCOL))
    )


def redis_py(url: str) -> Any:
    """Return a redis-py client."""
    redis: Any = importlib.import_module("redis")
    return redis.Redis.from_url(url)


def fill_redis_py(server: loopback.Server, keys: list[str]) -> None:
    """Store `RECORD` under these keys, in one pipeline."""
    with redis_py(unix_url(server)) as client, client.pipeline(transaction=False) as pipeline:
        for key in keys:
            pipeline.set(key, pickle.dumps(RECORD, PROTOCOL))
        pipeline.execute()


def glide_settings(glide: Any, server: loopback.Server) -> Any:
    """Return the configuration of valkey-glide, which has no Unix sockets."""
    return glide.GlideClientConfiguration([glide.NodeAddress(loopback.HOST, server.port)], request_timeout=60_000)


def pylibmc(stack: contextlib.ExitStack) -> Client:
    """Start memcached on a Unix socket, and return the calls of a pool of clients."""
    module: Any = importlib.import_module("pylibmc")
    path = str(stack.enter_context(new_folder()) / "memcached")
    stack.enter_context(loopback.process("memcached", "-s", path, "-u", getpass.getuser(), "-m", "64"))

    def listens() -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(1)
            return probe.connect_ex(path) == 0

    assert loopback.eventually(listens), "memcached did not start"
    pool = module.ThreadMappedPool(module.Client([path], binary=True))

    def get(key: str) -> object:
        with pool.reserve() as client:
            return client.get(key)

    def put(key: str) -> object:
        with pool.reserve() as client:
            return client.set(key, RECORD)

    return Client(get, put)
