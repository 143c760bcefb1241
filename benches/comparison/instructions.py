"""A row that counts the instructions of `get` and `put` in two builds.

Each build is a folder with an unpacked wheel. It runs once under callgrind, which writes the count of all threads
since the last mark whenever the program calls `getppid`. The kernel's and the server's instructions are not counted.
On a server, the counts include heartbeats and grow by a few percent under load, so both builds run at the same time.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from .rows import Experiment, Result, Rows, ratio_max
from .setup import Setup, new_folder, unix_url

CALLS: Final = 200
# The lowest count of these passes is used, because a heartbeat or a warm-up only adds instructions.
PASSES: Final = 3
STEPS: Final = ("`put`", "`get`")

PROGRAM: Final = f"""
import gc, os, sys
from distributed_consistent_cache import Cache

gc.disable()
keys = [f"key:{{number:012d}}" for number in range({CALLS})]
value = {{"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}}
for url in sys.argv[1:]:
    prefix = f"{{os.getpid()}}:"
    with Cache.connect(url, prefix=prefix, near=None, timeout=60) if url else Cache(1, gossip_interval=None) as cache:
        for _ in range({PASSES}):
            os.getppid()
            for key in keys:
                cache.put(key, value)
            os.getppid()
            for key in keys:
                found = cache.get(key)
            os.getppid()
            assert found[0] == value
"""


def rows(setup: Setup) -> Rows:
    """Return the row."""
    if shutil.which("valgrind") is None:
        sys.exit("valgrind is not on the PATH, so nothing was counted. Install it: apt-get install valgrind")
    for build in setup.builds:
        if not (build / "distributed_consistent_cache").is_dir():
            sys.exit(f"{build} has no distributed_consistent_cache, so nothing was counted. Unpack a wheel into it.")
    yield Experiment("instructions per call", partial(_compare, setup))


def _compare(setup: Setup) -> Iterator[Result]:
    places = {"in-process": ""} | ({"on a server": unix_url(setup.server)} if setup.has_servers else {})
    with ThreadPoolExecutor() as pool:
        old, new = pool.map(lambda build: list(_counts(build, list(places.values()))), setup.builds)
    names = [f"{step}, {place}" for place in places for step in STEPS]
    for name, before, after in zip(names, old, new, strict=True):
        yield Result(name, after, {str(setup.builds[0]): before}, ratio_max(1.03))


def _counts(build: Path, urls: list[str]) -> Iterator[float]:
    """Yield the instructions per call of each step on each URL. An empty URL means in-process."""
    with new_folder() as folder:
        callgrind = ["valgrind", "--quiet", "--tool=callgrind", "--dump-before=getppid"]
        # `-S` and `-P` keep an installed package from being imported instead.
        python = [sys.executable, "-S", "-P", "-c", PROGRAM, *urls]
        environment = os.environ | {"PYTHONPATH": str(build.resolve()), "PYTHONHASHSEED": "0"}
        subprocess.run([*callgrind, f"--callgrind-out-file={folder}/part", *python], env=environment, check=True)
        parts = sorted(folder.glob("part.*"), key=lambda path: int(path.suffix[1:]))
        totals = [int(re.findall(rb"^totals: (\d+)", part.read_bytes(), re.MULTILINE)[0]) for part in parts]
    # Each pass has one part before its steps.
    marks = 1 + len(STEPS)
    assert len(totals) == len(urls) * PASSES * marks, "callgrind did not see each call of getppid exactly once"
    for start in range(0, len(totals), PASSES * marks):
        for step in range(1, marks):
            yield min(totals[start + step : start + PASSES * marks : marks]) / CALLS
