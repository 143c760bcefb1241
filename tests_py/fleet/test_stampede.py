"""Stampede protection across processes: concurrent misses compute once."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

import pytest

from support import servers

# Each process says that it is ready, waits until it is told to begin, and says how often it computed.
PROGRAM = """
import sys, threading, time
from distributed_consistent_cache import Cache

cache, calls = {cache}, []

def compute():
    calls.append(1)
    # Time for the other processes to miss too.
    time.sleep(0.3)
    return {{"rows": 12}}

def call():
    gate.wait()
    assert cache.get_or_compute("report", compute, ttl=60) == {{"rows": 12}}

gate = threading.Event()
threads = [threading.Thread(target=call) for _ in range({threads})]
for thread in threads:
    thread.start()
print("ready", flush=True)
sys.stdin.readline()
gate.set()
for thread in threads:
    thread.join()
print(len(calls), flush=True)
"""


def computations(cache: str, *, processes: int, threads: int) -> int:
    """How often the value was computed in all of them."""
    source = PROGRAM.format(cache=cache, threads=threads)
    with contextlib.ExitStack() as stack:
        all_ = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
            )
            for _ in range(processes)
        ]
        stack.callback(lambda: [process.kill() for process in all_])
        for process in all_:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        outputs = [process.communicate("go\n", timeout=60)[0] for process in all_]
    return sum(int(output) for output in outputs)


@pytest.mark.parametrize("near", ['"64MiB"', None])
def test_concurrent_misses_across_processes_compute_once(near: str | None) -> None:
    urls = [server.url for server in servers.three()]
    cache = f"Cache.connect({urls!r}, prefix='{time.monotonic_ns()}:', timeout=20, near={near})"
    assert computations(cache, processes=6, threads=20) == 1


@pytest.mark.slow
@pytest.mark.timing
def test_another_process_takes_over_when_the_computing_one_dies(tmp_path: Path) -> None:
    url = servers.three()[0].url
    source = f"""
import os, sys, time
from distributed_consistent_cache import Cache
cache = Cache.connect({url!r}, prefix="dies-{time.monotonic_ns()}:", timeout=20)
mark = {str(tmp_path / "mark")!r}
if os.fork() == 0:
    def dies():
        open(mark, "w").close()
        os._exit(1)
    cache.get_or_compute("key", dies, ttl=60)
while not os.path.exists(mark):
    time.sleep(0.01)
began = time.monotonic()
# The lease lasts 10 seconds.
print(cache.get_or_compute("key", lambda: "mine", ttl=60), 5 < time.monotonic() - began < 15)
"""
    assert subprocess.check_output([sys.executable, "-c", source], text=True, timeout=60) == "mine True\n"
