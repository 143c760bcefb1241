"""Endless or expanding input is refused quickly, under a cap on memory."""

import contextlib
import socket
import sys
import textwrap
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache, SnapshotError
from support.programs import RunProgram
from support.servers import Server, dial

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the cap is measured in /proc")

START = """
import asyncio, itertools, resource
from distributed_consistent_cache import AsyncCache, Cache, CacheError

cache = Cache(nodes=2)
names = map(str, itertools.count())

def cap(more_mib):
    pages = int(open("/proc/self/statm").read().split()[0])
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + (more_mib << 20),) * 2)
"""

CALLS = [
    "cache.set('a', 1, tags=names)",
    "cache.namespace('n').set('a', 1, tags=itertools.repeat('t'))",
    "asyncio.run(AsyncCache(cache).set('a', 1, tags=names))",
    "cache.get_or_compute('a', int, ttl=1, tags=names)",
    "cache.get_or_compute_many(['a'], dict, ttl=1, tags=lambda _: names)",
    "cache.get_or_compute_many(names, dict, ttl=1)",
    "cache.memoize(ttl=1, tags=names)",
    "cache.memoize(ttl=1, tags=lambda: names)(lambda: 1)()",
    "cache.memoize(ttl=1, ignore=names)(lambda: 1)",
    "cache.clear_tags(names)",
    "cache.cut(itertools.repeat(0), [1])",
    "cache.cut([0], itertools.repeat(1))",
    "Cache.connect(itertools.repeat('unix:///nonexistent/socket'))",
    "asyncio.run(AsyncCache.connect(itertools.repeat('unix:///nonexistent/socket')))",
]


@pytest.mark.parametrize("call", CALLS)
def test_endless_iterator_is_refused(run_program: RunProgram, call: str) -> None:
    program = f"""
        cap(300)
        try:
            {call}
        except ValueError as error:
            print("which is the limit" in str(error), len(cache))
    """
    assert run_program(START + textwrap.dedent(program)) == "True 0\n"


def test_iterator_of_tags_may_reach_the_limit_and_a_list_may_pass_it() -> None:
    with Cache(nodes=1) as cache:
        cache.clear_tags(iter(["tea"] * 100_000))
        cache.clear_tags(["tea"] * 100_001)
        with pytest.raises(ValueError, match="tags yields more than 100,000 items"):
            cache.clear_tags(iter(["tea"] * 100_001))


def test_namespaces_nest_100_levels_deep() -> None:
    with Cache(nodes=1) as cache:
        namespace = cache.namespace("a")
        for _ in range(99):
            namespace = namespace.namespace("a")

        namespace.set("key", 1)
        assert namespace.get_value("key") == 1
        with pytest.raises(ValueError, match="at most 100 levels"):
            namespace.namespace("a")


def test_tiny_snapshot_of_a_huge_value_needs_a_capacity_from_the_caller(tmp_path: Path) -> None:
    path = tmp_path / "zeros"
    with Cache(nodes=1, node_capacity="1GiB", compression="zstd") as cache:
        cache.set("zeros", bytes(40 << 20))
        cache.save(path)
    assert path.stat().st_size < 1000

    with pytest.raises(SnapshotError, match="the limit for this file is 33554432"):
        Cache.load(path)
    with Cache(nodes=1, node_capacity="256KiB") as cache:
        with pytest.raises(SnapshotError, match="node_capacity"):
            cache.restore(path)
        assert len(cache) == 0

    with Cache.load(path, node_capacity="64MiB") as cache:
        assert cache.get_value("zeros") == bytes(40 << 20)


def test_cache_restores_its_own_snapshot_of_a_value_beyond_its_capacity(tmp_path: Path) -> None:
    with Cache(nodes=1) as cache:
        assert cache.set("zeros", bytes(40 << 20))
        cache.save(tmp_path / "zeros")
    with Cache(nodes=1) as cache:
        cache.restore(tmp_path / "zeros")
        assert cache.get_value("zeros") == bytes(40 << 20)


def test_unfinished_reply_of_five_million_items_is_read_in_few_steps(
    run_program: RunProgram, start_server: Callable[..., Server], socket_folder: Path
) -> None:
    server = start_server()
    floods = [b"*5000001\r\n" + b":1\r\n" * 5_000_000]

    def pump(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if b"flood" in data and floods:
                    source.sendall(floods.pop())
                    source.shutdown(socket.SHUT_WR)
                    return
                sink.sendall(data)

    def accept(listener: socket.socket) -> None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            while True:
                ends = stack.enter_context(listener.accept()[0]), stack.enter_context(dial(server.url))
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=pump, args=pair, daemon=True).start()

    # Reads cost system time: about 0.1 s for few, and many seconds for one per item. User time depends on the build.
    program = f"""
        cache = Cache.connect("unix://{socket_folder}/proxy", timeout=20, connect_timeout=60, near=None)
        cap(300)
        before = resource.getrusage(resource.RUSAGE_SELF).ru_stime
        print(cache.get("flood"), resource.getrusage(resource.RUSAGE_SELF).ru_stime - before < 2)
    """
    with socket.create_server(f"{socket_folder}/proxy", family=socket.AF_UNIX) as listener:
        acceptor = threading.Thread(target=accept, args=(listener,))
        acceptor.start()
        try:
            silent = "import logging; logging.disable()\n"
            assert run_program(START + silent + textwrap.dedent(program)) == "(None, -1) True\n"
            assert not floods
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
