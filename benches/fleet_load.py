"""A cache on servers under load, without a near cache: 64 threads beside other clients; a server that dies and comes
back; bytes an entry.

make beside        builds the environment that this needs, and runs it

    64 threads  --95 % get, 5 % put-->  one server     calls a second, in turns with redis-py, valkey-glide, pylibmc
    64 threads  --get-->  three servers, one is lost   every get is timed: the second before, the second after
"""

import argparse
import atexit
import contextlib
import getpass
import importlib
import pickle
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from distributed_consistent_cache import Cache

sys.path.append(str(Path(__file__).parents[1] / "tests_py"))
import servers

THREADS: Final = 64
KEYS: Final = [f"key-{number}" for number in range(1000)]
VALUE: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
ROUNDS: Final = 5
SECONDS: Final = 1.0
TIMEOUT: Final = 0.25
# With two copies on three servers each has 100,000 of them.
ENTRIES: Final = 150_000
PORT: Final = 17379

Call = Callable[[str], object]


def in_threads(work: Callable[[threading.Event], Any], meanwhile: Callable[[], None]) -> list[Any]:
    """What each thread returns once `meanwhile` is done."""
    over, results = threading.Event(), []
    threads = [threading.Thread(target=lambda: results.append(work(over))) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    meanwhile()
    over.set()
    for thread in threads:
        thread.join()
    return results


def calls_a_second(get: Call, put: Call) -> float:
    """By all threads together: 19 gets, then a put."""

    def work(over: threading.Event) -> int:
        count = 0
        while not over.is_set():
            for key in KEYS[count % 980 : count % 980 + 19]:
                get(key)
            put(KEYS[count % 1000])
            count += 20
        return count

    began = time.perf_counter()
    counts = in_threads(work, lambda: time.sleep(SECONDS))
    return float(sum(counts)) / (time.perf_counter() - began)


def this(server: servers.Server) -> tuple[Call, Call]:
    cache: Cache[Any] = Cache.connect(server.url, prefix="load:", near=None)
    return cache.get, lambda key: cache.put(key, VALUE)


def redis_py(server: servers.Server) -> tuple[Call, Call]:
    client: Any = importlib.import_module("redis").Redis(unix_socket_path=server.socket)
    return lambda key: pickle.loads(client.get(key)), lambda key: client.set(key, pickle.dumps(VALUE, 5))


def valkey_glide(_: servers.Server) -> tuple[Call, Call]:
    glide: Any = importlib.import_module("glide_sync")
    settings = glide.GlideClientConfiguration([glide.NodeAddress("127.0.0.1", PORT)], request_timeout=5000)
    client = glide.GlideClient.create(settings)
    return lambda key: pickle.loads(client.get(key)), lambda key: client.set(key, pickle.dumps(VALUE, 5))


def pylibmc(server: servers.Server) -> tuple[Call, Call]:
    module: Any = importlib.import_module("pylibmc")
    program = shutil.which("memcached")
    if program is None:
        raise ImportError("there is no memcached")
    socket = f"{server.folder.name}/memcached"
    process = subprocess.Popen([program, "-s", socket, "-u", getpass.getuser(), "-m", "64"], stdin=subprocess.DEVNULL)
    atexit.register(process.kill)
    while not Path(socket).exists():
        time.sleep(0.01)
    pool = module.ThreadMappedPool(module.Client([socket], binary=True))

    def get(key: str) -> object:
        with pool.reserve() as client:
            return client.get(key)

    def put(key: str) -> object:
        with pool.reserve() as client:
            return client.set(key, VALUE)

    return get, put


def many_threads() -> None:
    """Everybody in turns; the median of the rounds."""
    server = servers.Server("--port", str(PORT))
    sides: dict[str, tuple[Call, Call]] = {}
    taken: dict[str, list[float]] = {}
    print(f"{THREADS} threads, 95 % get, 5 % put, a dict of 5 fields, one server")
    for connect in (this, redis_py, valkey_glide, pylibmc):
        name = connect.__name__.replace("_", "-")
        try:
            sides[name], taken[name] = connect(server), []
        except ImportError as error:
            print(f"  {name:14} not measured: {error}")
    for _, put in sides.values():
        for key in KEYS:
            put(key)
    for _ in range(ROUNDS):
        for name, (get, put) in sides.items():
            taken[name].append(calls_a_second(get, put))
    ours = statistics.median(taken["this"])
    for name, counts in taken.items():
        count = statistics.median(counts)
        print(f"  {name:14}{count:>10,.0f} calls/s{ours / count:>8.2f} x")


def percentile(times: list[float], share: float) -> float:
    return sorted(times)[int(len(times) * share)] * 1e3


@contextlib.contextmanager
def three(prefix: str) -> Iterator[tuple[list[servers.Server], Cache[Any]]]:
    """Three servers with all entries, and a cache on them."""
    those = [servers.Server() for _ in range(3)]
    with Cache.connect(
        [server.url for server in those], replicas=2, prefix=prefix, timeout=TIMEOUT, near=None
    ) as cache:
        cache.sync()
        cache.put_many({f"key {number}": "x" * 100 for number in range(ENTRIES)}, 1)
        yield those, cache
    for server in those:
        server.kill()


def until_filled(cache: Cache[Any], server: servers.Server) -> str:
    """Waits until a server that came back has what it should; how long that took."""
    began = time.perf_counter()
    while time.perf_counter() - began < 60:
        if any(of.address == server.url and of.state == "live" for of in cache.servers()):
            break
        time.sleep(0.01)
    return f"{server.ask('DBSIZE'):,} entries after {time.perf_counter() - began:.1f} s"


def lose_one(how: str) -> None:
    """One of three servers is killed, or stops answering, while all threads read."""
    with three(f"{how}:") as (those, cache):
        lost_at, filled = 0.0, ""

        def work(over: threading.Event) -> list[tuple[float, float, bool]]:
            calls, number = [], hash(threading.current_thread().name)
            while not over.is_set():
                number = (number * 7 + 1) % ENTRIES
                at = time.perf_counter()
                found = cache.get(f"key {number}")[1] == 1
                calls.append((at, time.perf_counter() - at, found))
            return calls

        def meanwhile() -> None:
            nonlocal lost_at, filled
            time.sleep(2)
            lost_at = time.perf_counter()
            those[1].kill() if how == "killed" else those[1].stop()
            time.sleep(2)
            if how != "killed":
                those[1].go_on()
                return
            those[1].start()
            filled = until_filled(cache, those[1])

        calls = [call for of in in_threads(work, meanwhile) for call in of]
    before = [took for at, took, _ in calls if lost_at - 1 <= at < lost_at]
    after = [took for at, took, _ in calls if lost_at <= at < lost_at + 1]
    hits = sum(found for *_, found in calls) / len(calls)
    print(f"\nOne of three servers is {how}, 2 copies, {THREADS} threads, timeout {TIMEOUT * 1e3:.0f} ms")
    print(
        f"  p99 of a get   {percentile(before, 0.99):.1f} ms in the second before, {percentile(after, 0.99):.1f} after"
    )
    print(f"  slowest get    {max(took for _, took, _ in calls) * 1e3:.0f} ms; no get raised")
    print(f"  found          {hits:.2%} of {len(calls):,}")
    if filled:
        print(f"  refilled       {filled}, with all threads at work")


def refill() -> None:
    """Refill a server while no client reads."""
    with three("refill:") as (those, cache):
        those[1].kill()
        while all(of.state == "live" for of in cache.servers()):
            time.sleep(0.01)
        those[1].start()
        print(f"  without readers: {until_filled(cache, those[1])}")


def bytes_an_entry() -> None:
    """Memory of the server, and what goes over the wire, for the same pickles."""
    server = servers.Server()
    client: Any = importlib.import_module("redis").Redis(unix_socket_path=server.socket)
    cache: Cache[Any] = Cache.connect(server.url, prefix="", compression=None, near=None)
    count = 10_000
    keys = [f"key {number:06}" for number in range(count)]

    def of_server() -> list[int]:
        facts = dict(line.split(b":", 1) for line in server.ask("INFO").split(b"\r\n") if b":" in line)
        return [
            int(facts[b"used_memory"]),
            int(facts[b"total_net_input_bytes"]) + int(facts[b"total_net_output_bytes"]),
        ]

    def put_pipeline() -> None:
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            pipeline.set(key, pickle.dumps(VALUE, 5))
        pipeline.execute()

    sides: list[tuple[Callable[[], object], ...]] = [
        (
            lambda: cache.put_many(dict.fromkeys(keys, VALUE)),
            lambda: [cache.get(key) for key in keys],
            lambda: [cache.put(key, VALUE) for key in keys],
        ),
        (
            put_pipeline,
            lambda: [client.get(key) for key in keys],
            lambda: [client.set(key, pickle.dumps(VALUE, 5)) for key in keys],
        ),
    ]
    taken: list[list[int]] = []
    for works in sides:
        server.ask("EVAL", "for _, key in ipairs(redis.call('KEYS', 'key *')) do redis.call('DEL', key) end", 0)
        states = [of_server()]
        for work in works:
            work()
            states.append(of_server())
        memory, wire = zip(*states, strict=True)
        taken.append([memory[1] - memory[0], *(after - before for before, after in pairwise(wire))])
    print("\nBytes an entry, the same pickles       this  redis-py      more")
    whats = ("memory of the server", "put_many, on the wire", "get, on the wire", "put, on the wire")
    for what, ours, theirs in zip(whats, *taken, strict=True):
        print(f"  {what:32}{ours / count:>9.0f}{theirs / count:>10.0f}{(ours - theirs) / count:>+10.0f}")
    cache.close()


def main() -> None:
    """Measure all of it, or a part."""
    parts = {
        "threads": many_threads,
        "killed": lambda: lose_one("killed"),
        "stopped": lambda: lose_one("stopped"),
        "refill": refill,
        "bytes": bytes_an_entry,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=[*parts, []], help="all if none is named")
    named = parser.parse_args().parts
    if servers.program() is None:
        print("no Valkey or Redis server: a cache on servers was not measured under load")
        return
    for name in named or parts:
        parts[name]()


if __name__ == "__main__":
    main()
