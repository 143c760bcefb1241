"""The limit on client buffers: it protects the entries from a stopped process, and fits the largest value."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys

import pytest

from distributed_consistent_cache import Cache, ValueTooLargeError, _local
from distributed_consistent_cache._local import control, folders
from support import outside, servers
from support.topologies import poll

MEMORY = 8 << 20
OPTIONS = {"near": None, "timeout": 30}


@pytest.fixture(
    autouse=True,
    params=[
        pytest.param(None, id="default"),
        pytest.param(outside.REDIS_6_2, id="redis-6.2", marks=outside.needs("redis 6.2")),
    ],
)
def _program(request, monkeypatch):
    program = request.param or servers.program()
    monkeypatch.setattr(_local, "program", lambda: program)


def ask(command):
    return control.send_command(_local.folder_of("shop") / folders.SOCKET, command, seconds=30) or ""


def info(field):
    return dict(line.split(":", 1) for line in ask("INFO").splitlines() if ":" in line).get(field)


def check_entries_survive_many_invalidations(cache):
    kept = {f"user:{number}": number for number in range(1000)}
    cache.put_many(kept)
    # Each write queues an invalidation as long as the key: twice the server's memory in all.
    keys = [f"{number:04000}" for number in range(20)]
    for _ in range(2 * MEMORY // sum(map(len, keys))):
        cache.put_many(dict.fromkeys(keys, 1))
    assert {key: value for key, (value, _) in cache.get_many(kept).items()} == kept
    assert info("tracking_clients") == "0"


@pytest.mark.parametrize("history", ["new", "shrunk", pytest.param("restarted", marks=pytest.mark.slow)])
def test_a_stopped_process_is_disconnected_before_entries_are_evicted(history):
    with (
        Cache.local("shop", "1GiB" if history == "shrunk" else MEMORY, **OPTIONS),
        Cache.local("shop", MEMORY, **OPTIONS) as cache,
    ):
        if history == "restarted":
            run_id = info("run_id")
            os.kill(int(info("process_id")), signal.SIGKILL)
            poll(lambda: info("run_id") not in {None, run_id}, "the restart")
        # `Cache.connect`, because `Cache.local` would set the limit again.
        url = cache.servers()[0].address
        code = f"from distributed_consistent_cache import Cache; cache = Cache.connect({url!r}); input()"
        with (
            Cache.connect(url, **OPTIONS) as writer,
            subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as stopped,
        ):
            try:
                poll(lambda: info("tracking_clients") == "1", "the other process to listen")
                stopped.send_signal(signal.SIGSTOP)
                check_entries_survive_many_invalidations(writer)
            finally:
                stopped.kill()


# A value of just over 8 MiB gets the most rounding from the allocator.
@pytest.mark.parametrize("memory", [MEMORY, 33 << 20])
def test_the_largest_value_can_be_put_and_read_after_the_memory_grew(memory):
    with Cache.local("shop", MEMORY, **OPTIONS), Cache.local("shop", memory, **OPTIONS) as cache:
        with pytest.raises(ValueTooLargeError):
            cache.put("large", random.randbytes(memory // 4 + 1))
        value = random.randbytes(memory // 4 - 1000)
        for _ in range(2):
            assert cache.put("large", value)
            assert cache.get("large")[0] == value


def test_several_stopped_listeners_do_not_add_up():
    with Cache.local("shop", MEMORY, **OPTIONS) as cache, contextlib.ExitStack() as stack:
        if info("redis_version").startswith("6."):
            pytest.skip("Redis 6 has no maxmemory-clients")
        for _ in range(4):
            # It never reads, like the listener of a stopped process.
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.connect(str(_local.folder_of("shop") / folders.SOCKET))
            listener.sendall(b"HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n")
        poll(lambda: info("tracking_clients") == "4", "the listeners")
        check_entries_survive_many_invalidations(cache)
