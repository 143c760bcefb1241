"""Processes that use one server come and go, and are stopped for a while: nothing stays behind, and nothing old is
answered."""

import os
import signal
import subprocess
import sys
import time

import pytest

from support import servers
from support.connecting import Connect
from support.helpers import wait_until

# What it does last is the second argument.
SHORT = """
import os, signal, sys, time
from distributed_consistent_cache import Cache

cache = Cache.connect(sys.argv[1], timeout=20)
cache.put("key", "value")
while not cache.stats().near.hears_all:
    time.sleep(0.005)
assert cache.get("key")[0] == "value"
exec(sys.argv[2])
"""

# It reads each key until it is in the near cache, and then until its value changes. It prints when the last call began
# that was answered by the old one.
READER = """
import sys, time
from distributed_consistent_cache import Cache

with Cache.connect(sys.argv[1], staleness=0.5, timeout=20) as cache:
    for key in sys.argv[2]:
        hits = cache.stats().near.hits
        while cache.stats().near.hits == hits:
            assert cache.get(key)[0] == "old"
        print("near", flush=True)
        answer, began = "old", 0.0
        while answer == "old":
            last, began = began, time.monotonic()
            answer, _ = cache.get(key)
        print(answer, last, flush=True)
"""


@pytest.mark.slow
def test_exited_processes_leave_no_connections(connect: Connect) -> None:
    server = servers.Server()

    def connected() -> int:
        lines = server.ask("INFO", "clients").decode().splitlines()
        return next(int(line.split(":")[1]) for line in lines if line.startswith("connected_clients:"))

    baseline = connected()
    ends = {"cache.close()": 0, "pass": 0, "os._exit(0)": 0, "os.kill(os.getpid(), signal.SIGKILL)": -signal.SIGKILL}
    with connect(server.url):
        # One connection each for reads, writes and invalidations.
        wait_until(lambda: connected() == baseline + 3)
        for _ in range(3):
            started = [subprocess.Popen([sys.executable, "-c", SHORT, server.url, end]) for end in ends]
            assert [process.wait(60) for process in started] == list(ends.values())
        wait_until(lambda: connected() == baseline + 3)
    wait_until(lambda: connected() == baseline)
    server.kill()


@pytest.mark.fault
def test_resumed_process_serves_no_stale_near_hit(connect: Connect) -> None:
    server = servers.Server()
    # One round is not enough: the invalidation may arrive before the read.
    keys = "abcd"
    with connect(server.url) as cache:
        cache.put_many(dict.fromkeys(keys, "old"))
        reader = subprocess.Popen([sys.executable, "-c", READER, server.url, keys], stdout=subprocess.PIPE, text=True)
        with reader:
            assert reader.stdout is not None
            try:
                for key in keys:
                    assert reader.stdout.readline() == "near\n"
                    reader.send_signal(signal.SIGSTOP)
                    os.waitpid(reader.pid, os.WUNTRACED)
                    stopped = time.monotonic()
                    cache.put(key, "new")
                    time.sleep(0.6)
                    reader.send_signal(signal.SIGCONT)
                    answer, last = reader.stdout.readline().split()
                    assert answer == "new"
                    assert float(last) < stopped, "it answered the old value when it went on"
            finally:
                reader.kill()
    server.kill()


COUNTER = """
import sys
from concurrent.futures import ThreadPoolExecutor
from distributed_consistent_cache import Cache

with Cache.connect(sys.argv[1], timeout=20) as cache, ThreadPoolExecutor(8) as threads:
    counts = [count.result() for count in [threads.submit(cache.incr, "visits") for _ in range(100)]]
print(*counts)
"""


def test_increments_from_several_processes_count_once_each() -> None:
    server = servers.Server()
    run = [sys.executable, "-c", COUNTER, server.url]
    counting = [subprocess.Popen(run, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    counts = [int(count) for process in counting for count in process.communicate(timeout=120)[0].split()]
    assert sorted(counts) == list(range(1, 301))
