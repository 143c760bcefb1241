"""Stampede protection across processes: concurrent misses compute once."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from support import servers
from support.stampede import computations


@pytest.mark.parametrize("near", ['"64MiB"', None])
def test_concurrent_misses_across_processes_compute_once(near: str | None) -> None:
    urls = [server.url for server in servers.three()]
    cache = f"Cache.connect({urls!r}, prefix='{time.monotonic_ns()}:', timeout=20, near={near})"
    assert computations(cache, processes=6, threads=20) == 1


@pytest.mark.fault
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
