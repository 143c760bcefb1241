"""Large values reuse the pages that evicted ones have freed, and the process keeps only a few of those.

Each test measures in a new process, because all caches of a process share the freed pages.
"""

import subprocess
import sys

import pytest

from support import outside

pytestmark = outside.needs("/proc")

MIB = 1 << 20
KEPT_BYTES_MAX = 8 * MIB

PRELUDE = """
import os, random, resource
from distributed_consistent_cache import Cache

def resident():
    # Without the pages of files, such as the library's code.
    _, pages, file_pages, *_ = map(int, open("/proc/self/statm").read().split())
    return (pages - file_pages) * resource.getpagesize()

def faulted(): return resource.getrusage(resource.RUSAGE_SELF).ru_minflt * resource.getpagesize()
def new(nodes): return Cache(nodes, 3, "1MiB", compression=None, gossip_interval=None)

chance = random.Random(0)
def samples(low, high): return [chance.randbytes(chance.randint(low, high)) for _ in range(30)]

def write(cache, values, total_bytes):
    while total_bytes > 0:
        key, value = str(chance.random()), chance.choice(values)
        cache.put(key, value)
        total_bytes -= 3 * len(value)
    assert cache.get_value(key) == value
"""


def printed_by(code: str) -> list[int]:
    run = subprocess.run(
        [sys.executable, "-c", PRELUDE + code], capture_output=True, text=True, timeout=120, check=False
    )
    assert run.returncode == 0, run.stderr
    return [int(word) for word in run.stdout.split()]


@pytest.mark.parametrize(
    "sizes", [(30_000, 30_000), (100_000, 100_000), (900_000, 900_000), (30_000, 900_000)], ids=str
)
def test_put_into_full_nodes_takes_almost_no_fresh_pages(sizes: tuple[int, int]) -> None:
    [fresh_bytes] = printed_by(f"""
cache, values = new(5), samples(*{sizes})
write(cache, values, 100 << 20)
before = faulted()
write(cache, values, 200 << 20)
print(faulted() - before)
""")
    assert fresh_bytes < 200 * MIB / 20


def test_removed_values_leave_a_bounded_rest_which_close_returns() -> None:
    full, emptied, closed = printed_by("""
cache, values = new(40), samples(100_000, 100_000)
before = resident()
write(cache, values, 80 << 20)
print(resident() - before)
cache.remove_many(list(cache))
print(resident() - before)
cache.close()
print(resident() - before)
""")
    assert full > 35 * MIB
    assert emptied < KEPT_BYTES_MAX + 4 * MIB
    assert closed < 4 * MIB


def test_kept_pages_are_returned_when_small_values_replace_large_ones() -> None:
    emptied, refilled = printed_by("""
cache, large, small = new(20), samples(100_000, 100_000), samples(1_000, 1_000)
before = resident()
write(cache, large, 40 << 20)
cache.remove_many(list(cache))
print(resident() - before)
write(cache, small, 2 << 20)
print(resident() - before)
""")
    assert emptied > KEPT_BYTES_MAX - MIB
    assert refilled < 6 * MIB


@pytest.mark.slow
def test_many_small_nodes_take_35_percent_more_and_the_kept_pages_when_sizes_shift() -> None:
    [peak] = printed_by("""
phases = [samples(size // 2, size) for size in (200, 3_000, 40_000, 200)]
before, peak = resident(), 0
cache = new(100)
for values in phases:
    for _ in range(20):
        write(cache, values, 5 << 20)
        peak = max(peak, resident() - before)
print(peak)
""")
    assert 100 * MIB < peak < 1.35 * 100 * MIB + KEPT_BYTES_MAX


@pytest.mark.parametrize("sizes", [(11_000, 11_000), (8_000, 16_000), (16_500, 16_500), (16_000, 200_000)], ids=str)
def test_many_small_nodes_take_a_quarter_more_than_their_capacity_and_the_kept_pages(sizes: tuple[int, int]) -> None:
    [taken] = printed_by(f"""
values = samples(*{sizes})
before = resident()
cache = new(100)
write(cache, values, 200 << 20)
print(resident() - before)
""")
    assert 90 * MIB < taken < 1.25 * 100 * MIB + KEPT_BYTES_MAX


def test_parent_and_child_reuse_the_same_freed_pages_without_sharing_them() -> None:
    assert printed_by("""
cache = new(5)
write(cache, samples(30_000, 300_000), 20 << 20)
child = os.fork()
for number in range(100):
    value = bytes([bool(child)]) * (30_000 + 5_000 * number)
    cache.put(str(number), value)
    assert cache.get_value(str(number)) == value
if child:
    print(os.waitpid(child, 0)[1])
""") == [0]


@outside.needs("huge pages")
def test_kernel_may_not_refill_freed_pages_with_huge_ones() -> None:
    (exempt_kib,) = printed_by("""
cache = Cache(1, 1, "64MiB", compression=None)
write(cache, samples(1_000, 200_000), 300 << 20)

exempt_kib = 0
for line in open("/proc/self/smaps"):
    name, *fields = line.split()
    if name == "Rss:":
        resident_kib = int(fields[0])
    elif name == "VmFlags:" and "nh" in fields:
        exempt_kib += resident_kib
print(exempt_kib)
""")
    assert exempt_kib * 1024 > 60 * MIB
