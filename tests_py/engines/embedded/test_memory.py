"""A failed allocation raises `MemoryError`, and unused memory is returned to the system."""

import gc
import os
import re
import resource
import subprocess
import sys
import threading
import time
from pathlib import Path
from random import Random

import pytest

from distributed_consistent_cache import Cache, ValueTooLargeError
from support import outside

pytestmark = [
    outside.needs("/proc"),
    pytest.mark.slow,
]

MIB = 1 << 20

# A cache whose capacity is larger than what the process may have. What `prepare` makes is there before the limit.
LIMITED = """
import os, resource, sys
from distributed_consistent_cache import Cache
cache = Cache(nodes={nodes}, replicas={replicas}, node_capacity="4GB", gossip_interval=None, {options})
cache.put("kept", 1)
{prepare}
pages = int(open("/proc/self/statm").read().split()[0])
resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + ({room} << 20), resource.RLIM_INFINITY))
ended = "done"
try:
    {call}
except MemoryError as error:
    ended = "MemoryError"
before = cache.get("kept")[0]
resource.setrlimit(resource.RLIMIT_AS, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
put = cache.put("small", 2)
print(ended, before, put, cache.get("small")[0], cache.get("kept")[0])
"""

LARGE = "large = os.urandom(1 << 20) * 150"
AGAIN = "cache.close(); cache = Cache(nodes=1, node_capacity='4GB', gossip_interval=None); cache.put('kept', 1)"
MANY = 'cache.put_many((f"key {n}", n) for n in range(300_000))'
CALLS = {
    "one large value": (LARGE, 'cache.put("large", large)'),
    "a large string": ('large = "x" * (150 << 20)', 'cache.put("large", large)'),
    "a bytearray": ("large = bytearray(150 << 20)", 'cache.put("large", large)'),
    "a memoryview": (LARGE, 'cache.put("large", memoryview(large))'),
    "an object with a large buffer": (
        "import array; large = array.array('d', bytes(150 << 20))",
        'cache.put("large", {"a": large})',
    ),
    "many large values": (LARGE, 'cache.put_many({"a": large, "b": large})'),
    "pairs of large values": (LARGE, 'cache.put_many([("a", large), ("b", large)])'),
    "many values": ("", 'for n in range(100_000): cache.put(f"key {n}", bytes(3000))'),
    "many small values": ("", "for n in range(2_000_000): cache.put(str(n), n)"),
    "many small values at once": ("", "cache.put_many((str(n), n) for n in range(2_000_000))"),
    "values that end": ("", 'for n in range(2_000_000): cache.put(f"key {n}", "x" * 100, ttl=3600)'),
    "another value in place of one": ('cache.put("kept", 1)', 'cache.put("kept", bytes(150 << 20))'),
    "reading a large value": (f"{LARGE}; cache.put('large', large); del large", 'cache.get("large")'),
    "reading many": (f"{LARGE}; cache.put('a', large); cache.put('b', large)", 'cache.get_many(["a", "b"])'),
    "reading values back": (
        'cache.put_many((f"key {n}", bytes(20_000)) for n in range(8000))',
        'found = cache.get_many(f"key {n}" for n in range(8000))',
    ),
    "iterating": (MANY, "keys = list(cache); more = [list(cache) for _ in range(40)]"),
    "counting": (MANY, "len(cache)"),
    "clearing": (MANY, "cache.clear(timestamp=0)"),
    "looking": (MANY, 'cache.stats(), cache.metrics(), cache.explain("kept"), cache.gauges(), cache.nodes()'),
    "saving": (
        f"{LARGE}; cache.put('large', large); import tempfile; at = tempfile.mkdtemp()",
        'cache.save(at + "/s")',
    ),
    "restoring": (
        f"{LARGE}; cache.put('large', large); import tempfile; at = tempfile.mkdtemp() + '/s'; cache.save(at); {AGAIN}",
        "cache.restore(at)",
    ),
    "a node that joins": (f"{LARGE}; cache.put('large', large)", "cache.add_node(); cache.sync()"),
    "a bytearray that fits once": ("large = bytearray(40 << 20)", 'cache.put("large", large)'),
    "another cache": ("", "Cache(nodes=1, node_capacity='8GB', gossip_interval=None)"),
    "caches until none fits": ("", "more = [Cache(gossip_interval=None) for _ in range(3000)]"),
    "a first call of many": ("", 'cache.put_many((f"key {n}", n) for n in range(1000))'),
    "reading a long integer": ('cache.put("large", [1 << (8 * 60 << 20)])', 'cache.get("large")'),
    "reading a long text": ('cache.put("large", ["e" * (100 << 20)])', 'cache.get("large")'),
    "reading many objects": (
        'cache.put("large", {str(n): {n: (n, n / 3)} for n in range(300_000)})',
        'cache.get("large")',
    ),
    "reading very many": (
        "cache.put_many((str(n), bytes(1000)) for n in range(100_000))",
        "found = cache.get_many(str(n) for n in range(100_000))",
    ),
    "reading small values again and again": (
        "cache.put_many((str(n), n + 10**6) for n in range(1000))",
        "found = [cache.get(str(n % 1000)) for n in range(10**6)]",
    ),
}
OPTIONS = {
    "plain": "compression=None",
    "lz4": 'compression="lz4"',
    "zstd": 'compression="zstd"',
    "zstd-dict": 'compression="zstd-dict"',
    "signed": 'signing_key=b"0123456789abcdef"',
    "plain data": 'compression=None, decode="plain"',
}
# What is had in one piece, or in very many, where little is left.
TIGHT = [
    ("a bytearray that fits once", "plain", 60),
    ("another cache", "plain", 1),
    ("caches until none fits", "plain", 8),
    ("a first call of many", "plain", 0),
    ("reading a long integer", "plain data", 60),
    ("reading a long text", "plain data", 8),
    ("reading very many", "plain", 8),
    ("reading a large value", "lz4", 8),
    ("reading a large value", "zstd", 8),
    ("saving", "plain", 200),
]


def printed_by(code):
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=False)
    assert run.returncode == 0, f"exit code {run.returncode}: {run.stderr[-2000:]}"
    return run.stdout.split()


def limited(call, options="compression=None", nodes=1, replicas=1, room=60):
    prepare, call = CALLS[call]
    code = LIMITED.format(nodes=nodes, replicas=replicas, options=options, prepare=prepare, room=room, call=call)
    ended, *rest = printed_by(code)
    return ended, rest


@pytest.mark.parametrize("call", CALLS)
def test_out_of_memory_call_leaves_the_cache_unchanged(call):
    ended, rest = limited(call)
    assert ended in ("done", "MemoryError")
    assert rest == ["1", "True", "2", "1"]


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("call", ["one large value", "a memoryview", "many values", "reading a large value"])
def test_compression_and_signing_do_not_abort_when_out_of_memory(call, options):
    ended, rest = limited(call, OPTIONS[options])
    assert ended in ("done", "MemoryError")
    assert rest == ["1", "True", "2", "1"]


@pytest.mark.parametrize("call", ["one large value", "many values", "many small values at once"])
def test_replication_does_not_abort_when_out_of_memory(call):
    ended, rest = limited(call, nodes=3, replicas=3, room=250)
    assert (ended, rest) == ("MemoryError", ["1", "True", "2", "1"])


@pytest.mark.parametrize("room", [1, 4, 16])
def test_process_survives_exhausting_its_memory(room):
    ended, rest = limited("many small values", room=room)
    assert (ended, rest) == ("MemoryError", ["1", "True", "2", "1"])


@pytest.mark.parametrize(("call", "options", "room"), TIGHT, ids=str)
def test_call_succeeds_or_raises_memory_error_when_memory_is_low(call, options, room):
    ended, rest = limited(call, OPTIONS[options], room=room)
    assert ended in ("done", "MemoryError")
    assert rest == ["1", "True", "2", "1"]


# Each child has a little more room, so that another allocation is the first to fail.
SWEEP = """
import dataclasses, decimal, os, resource
from distributed_consistent_cache import Cache
@dataclasses.dataclass
class Row:
    number: int
    text: str
class Items(list):
    pass
cache = Cache(nodes=1, node_capacity="4GB", gossip_interval=None, {options})
value = [{item} for n in range(100_000)]
cache.put("large", value)
for room in range(500, 5000, 50):
    if os.fork() == 0:
        pages = int(open("/proc/self/statm").read().split()[0])
        resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + (room << 10), resource.RLIM_INFINITY))
        ended = b"done "
        try:
            cache.get("large")
        except MemoryError:
            ended = b"MemoryError "
        os.write(1, ended)
        os._exit(0)
    assert os.wait()[1] == 0
"""


def sweep(item, options=""):
    return printed_by(SWEEP.format(item=item, options=options))


@pytest.mark.parametrize(
    "item", ["str(n)", "{str(n): (n, n / 3)}", "Row(n, str(n))", "bytearray(40)", "Items([n] * 20)", "{n}"]
)
def test_read_raises_memory_error_whichever_object_cannot_be_allocated(item):
    assert "MemoryError" in sweep(item)


def test_plain_data_is_not_called_corrupt_when_memory_runs_out():
    assert "MemoryError" in sweep("decimal.Decimal(n)", 'decode="plain"')


# Objects of each size take all memory that is left. A failed put discards its pickler, so the next needs a new one.
NO_MEMORY_LEFT = """
import decimal, os, resource
from distributed_consistent_cache import Cache
cache = Cache(nodes=1, gossip_interval=None)
value = {value}
cache.put("kept", value)
makers = [lambda size=size: bytes(size) for size in (100_000, 4000, *range(600, 1, -8))]
makers += [lambda: [None], lambda: {{1: 2}}, lambda: (value,) * 4, lambda: (value,) * 2, object]
slots = iter(list(range(200_000)))
held = [None] * 200_000

def fill(make):
    try:
        for slot in slots:
            held[slot] = make()
    except MemoryError:
        pass

def put():
    for make in makers:
        fill(make)
    try:
        cache.put("other", value)
    except MemoryError:
        return b"MemoryError "
    return b"done "

pages = int(open("/proc/self/statm").read().split()[0])
resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize(), resource.RLIM_INFINITY))
for _ in (1, 2, 3):
    try:
        os.write(1, put())
    except MemoryError:
        pass
del held
resource.setrlimit(resource.RLIMIT_AS, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
print(cache.put("other", value), cache.get("kept")[0] == value)
"""


@pytest.mark.parametrize("value", ["[decimal.Decimal(1), range(3)]", "{frozenset([1]): [2j] * 300}"])
def test_each_put_raises_memory_error_when_no_memory_is_left(value):
    assert printed_by(NO_MEMORY_LEFT.format(value=value)) == ["MemoryError"] * 3 + ["True", "True"]


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


CHURN = """
import os, sys, threading, time
from random import Random
from distributed_consistent_cache import Cache

def resident(): return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

sizes, reads, nodes = {sizes}, {reads}, {nodes}
blob = os.urandom(1 << 20)
base = resident()
cache = Cache(nodes=nodes, replicas=1, node_capacity=f"{{64 // nodes}}MiB", gossip_interval=None, compression=None)
peaks = [0] * 8
def work(seed):
    random, count = Random(seed), 0
    for size in sizes * 2:
        written = 0
        while written < 12 << 20:
            length = random.randrange(size // 2, size)
            cache.put(f"{{seed}}-{{count}}", blob[:length], ttl=random.choice([None, None, 0.2]))
            written += length + 200
            count += 1
            if reads:
                cache.get(f"{{seed}}-{{random.randrange(count) // 7 * 7}}")
            if count % 64 == 0:
                peaks[seed] = max(peaks[seed], resident())
threads = [threading.Thread(target=work, args=(seed,)) for seed in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
used = sum(node.bytes_used for node in cache.nodes()) / 2**20
cache.close()
print(max(peaks) - base, used, resident() - base)
"""


# Each pair of parameter values occurs at least once.
@pytest.mark.parametrize(
    ("sizes", "nodes", "reads"),
    [
        ((200, 3000, 40_000), 1, True),
        ((200, 3000, 40_000), 8, False),
        ((100_000, 500, 20_000), 1, False),
        ((100_000, 500, 20_000), 8, True),
        ((10_000, 16_500), 1, False),
        ((10_000, 16_500), 8, True),
    ],
)
def test_a_process_takes_a_quarter_more_than_the_capacity_at_most(sizes, reads, nodes):
    code = CHURN.format(sizes=sizes, reads=reads, nodes=nodes)
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=True)
    peak, used, closed = map(float, run.stdout.split())
    assert used > 50, "the nodes were not full"
    # 8 MiB of freed pages that are kept for reuse, and 8 MiB for threads and what they have in hand.
    assert peak < 64 * 1.25 + 8 + 8
    assert closed < 16, "a closed cache keeps memory, though a variable names it"


LONG_VALUES = """
import os, threading
from distributed_consistent_cache import Cache

def resident(): return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

half = os.urandom(3_500_000)
value = {value}
cache = Cache(nodes=1, node_capacity="64MiB", gossip_interval=None, compression={compression!r})
base = resident()
def work(seed):
    for count in range(6):
        cache.put(f"{{seed}}-{{count % 3}}", value)
threads = [threading.Thread(target=work, args=(seed,)) for seed in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
rest = resident() - base
cache.{end}()
while not cache.closed and cache.stats().bytes_to_free: pass
print(rest, resident() - base)
"""


@pytest.mark.parametrize("end", ["close", "clear"])
@pytest.mark.parametrize(
    ("value", "compression"),
    [
        ("half + bytes(3_500_000)", None),
        ("half + bytes(3_500_000)", "zstd"),
        ("half + bytes(3_500_000)", "lz4"),
        ("bytearray(half)", None),
        ("'x' * 7_000_000", None),
        ("[bytearray(half + half), 1]", None),
        ("memoryview(bytearray(half))", None),
    ],
)
def test_temporary_buffers_of_large_values_are_freed(value, compression, end):
    code = LONG_VALUES.format(value=value, compression=compression, end=end)
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=True)
    rest, left = map(float, run.stdout.split())
    assert rest < 64 * 1.25 + 8, "calls that are over keep memory"
    assert left < 16


GIVEN_BACK = """
import os
from distributed_consistent_cache import Cache
def resident(): return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20
cache = Cache(nodes=3, replicas=2, node_capacity="256MiB", gossip_interval=None, compression=None)
cache.put("first", 1)
base = resident()
for n in range(100_000): cache.put(f"key {{n}}", "x" * 500)
full = resident() - base
{call}
import time
until = time.monotonic() + 10
while not cache.closed and cache.stats().bytes_to_free and time.monotonic() < until: time.sleep(0.001)
used = sum(node.bytes_used for node in cache.nodes() if node.state == "live") / 2**20 if not cache.closed else 0
print(full, used, resident() - base)
"""


@pytest.mark.parametrize(
    "call",
    ["cache.close()", "cache.clear()", "for node in range(3): cache.fail_node(node)", "del cache; cache = Cache()"],
)
def test_unused_memory_is_returned_to_the_system(call):
    code = GIVEN_BACK.format(call=call)
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=True)
    full, used, left = map(float, run.stdout.split())
    assert full > 100
    assert left < used * 1.3 + 20


def test_returned_value_outlives_the_cache():
    with Cache(nodes=1, node_capacity="64MiB", gossip_interval=None, compression=None) as cache:
        large = os.urandom(4 * MIB)
        cache.put("large", large)
        value, _ = cache.get("large")
        cache.put("large", b"another")
    assert value == large


def test_a_large_value_is_read_while_it_is_replaced():
    cache = Cache(nodes=2, replicas=2, node_capacity="32MiB", compression=None)
    values = [bytes([n]) * (40_000 + n) for n in range(50)]
    wrong, end = [], time.monotonic() + 2

    def read():
        while time.monotonic() < end:
            value, _ = cache.get("key")
            if value is not None and value not in values:
                wrong.append(len(value))

    def write(seed):
        random = Random(seed)
        while time.monotonic() < end:
            cache.put("key", random.choice(values))
            cache.put(f"other {random.randrange(500)}", bytes(random.randrange(20_000, 200_000)))

    threads = [threading.Thread(target=read) for _ in range(3)] + [
        threading.Thread(target=write, args=(n,)) for n in (1, 2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    cache.close()
    gc.collect()
    assert not wrong


def test_size_limit_depends_on_the_owners_and_not_on_the_smallest_node():
    cache = Cache(nodes=2, replicas=1, node_capacity="8MiB", gossip_interval=None, compression=None)
    small = cache.add_node(capacity="64KiB")
    value = os.urandom(MIB)
    fits = [key for key in (f"key {n}" for n in range(2000)) if small not in cache.owners(key)][:5]
    belongs = [key for key in (f"key {n}" for n in range(2000)) if small in cache.owners(key)][:3]
    assert fits
    assert belongs
    for key in fits:
        assert cache.put(key, value)
        assert cache.get(key)[0] == value
    assert cache.put_many(dict.fromkeys(fits, value)) == []
    for key in belongs:
        cache.put(key, "as it was")
        evictions = [node.evictions for node in cache.nodes()]
        with pytest.raises(ValueTooLargeError, match=f"{key}.*smallest of its nodes has room for .*node_capacity"):
            cache.put(key, value)
        assert cache.get(key)[0] == "as it was"
        assert [node.evictions for node in cache.nodes()] == evictions


def test_too_large_error_names_the_key_the_limit_and_the_setting():
    cache = Cache(nodes=1, node_capacity="64KiB", compression=None)
    with pytest.raises(ValueTooLargeError) as raised:
        cache.put("report:7", bytes(70_000))
    what = r'"report:7" takes 70\d{3} bytes with its key and overhead, .* has room for (\d+): raise node_capacity'
    found = re.search(what, str(raised.value))
    assert found, str(raised.value)
    largest = int(found[1])
    # It is told truly: what is raised to has room.
    assert cache.put("report:7", bytes(largest - 200))
    assert Cache(nodes=1, node_capacity="128KiB", compression=None).put("report:7", bytes(70_000))


def test_long_key_is_truncated_in_a_message():
    cache = Cache(nodes=1, node_capacity="64KiB", gossip_interval=None, compression=None)
    with pytest.raises(ValueTooLargeError) as raised:
        cache.put("k" * 5000 + "\x1b[31m", bytes(60_000))
    assert len(str(raised.value)) < 500
    assert "\x1b" not in str(raised.value)
