"""The near cache: a hit against nodes in this process and redis-py's own client-side cache; threads and processes that
read much and write a little; how soon a change is known elsewhere; what processes that come and go leave on a server.

make beside        builds the environment that this needs, and runs it
"""

import bisect
import importlib
import itertools
import multiprocessing
import pickle
import random
import statistics
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from distributed_consistent_cache import Cache

sys.path.append(str(Path(__file__).parents[1] / "tests_py"))
import servers

DICT: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
KEYS: Final = 100_000
# A tenth of the keys fits: some 200 bytes each.
NEAR: Final = 10_000 * 200
ROUNDS: Final = 7
SECONDS: Final = 1.0
# Keys that are drawn for a round. Far more than fit near: when they are used again, the first are long gone.
DRAWN: Final = 256_000
CHANGES: Final = 2_000

Call = Callable[[str], object]


def nanoseconds(call: Call, key: str, times: int) -> float:
    """The mean of so many calls."""
    began = time.perf_counter()
    for _ in itertools.repeat(None, times):
        call(key)
    return (time.perf_counter() - began) / times * 1e9


def redis_py(server: servers.Server, *, near: int = 0) -> Any:
    """A client, with its own cache of so many keys if it is to have one."""
    module: Any = importlib.import_module("redis")
    if not near:
        return module.Redis(unix_socket_path=server.socket)
    # It does not know Valkey's name; the rest is the same.
    importlib.import_module("redis.connection").CacheProxyConnection.DEFAULT_SERVER_NAME = "valkey"
    config = importlib.import_module("redis.cache").CacheConfig(max_size=near)
    return module.Redis(unix_socket_path=server.socket, protocol=3, cache_config=config)


def hit() -> None:
    """One key, one thread, in turns."""
    server = servers.Server()
    near: Cache[Any] = Cache.connect(server.url, prefix="hit:")
    nodes: Cache[Any] = Cache(nodes=1)
    theirs = redis_py(server, near=1000)
    print("A hit, one thread                       near   in nodes             redis-py's own cache")
    for name, value in {"100 bytes": b"x" * 100, "a dict of 5 fields": DICT}.items():
        near.put(name, value)
        nodes.put(name, value)
        theirs.set(name, pickle.dumps(value, 5))
        while not (near.get(name)[1] >= 0 and (stats := near.stats().near) and stats.hits):
            time.sleep(0.01)
        sides: tuple[tuple[Call, int], ...] = (
            (near.get, 50_000),
            (nodes.get, 50_000),
            (lambda key: pickle.loads(theirs.get(key)), 1_000),
        )
        taken = [[nanoseconds(call, name, times) for call, times in sides] for _ in range(ROUNDS)]
        ours, own, other = (statistics.median(column) for column in zip(*taken, strict=True))
        print(f"  {name:30}{ours:>9.0f} ns{own:>8.0f} ns {ours / own:.2f} x{other:>12.0f} ns {other / ours:.0f} x")
    near.close()
    server.kill()


class Zipf:
    """Keys of which some are asked for much more than others."""

    def __init__(self) -> None:
        self.sums = list(itertools.accumulate(1 / rank**0.99 for rank in range(1, KEYS + 1)))

    def keys(self, seed: int, count: int) -> list[str]:
        chance = random.Random(seed)
        return [f"key-{bisect.bisect(self.sums, chance.random() * self.sums[-1])}" for _ in range(count)]


def load(sides: tuple[Call, Call], threads: int, zipf: Zipf, seed: int, others: Any = None) -> float:
    """Calls a second by all threads: 19 gets, then a put. They begin with `others`, a barrier of processes."""
    get, put = sides
    over = threading.Event()
    counts: list[int] = []

    def work(number: int) -> None:
        keys, count = zipf.keys(seed * 100 + number, DRAWN // threads), 0
        ready.wait()
        for key in itertools.cycle(keys):
            (put if count % 20 == 19 else get)(key)
            count += 1
            if count % 100 == 0 and over.is_set():
                break
        counts.append(count)

    ready = threading.Barrier(threads + 1, others and others.wait)
    all_of_them = [threading.Thread(target=work, args=(number,)) for number in range(threads)]
    for thread in all_of_them:
        thread.start()
    ready.wait()
    began = time.perf_counter()
    time.sleep(SECONDS)
    over.set()
    for thread in all_of_them:
        thread.join()
    return sum(counts) / (time.perf_counter() - began)


def calls(who: str, server: servers.Server) -> tuple[Call, Call]:
    """A get and a put of one of the two."""
    if who == "this":
        cache: Cache[Any] = Cache.connect(server.url, prefix="load:", near=NEAR)
        return cache.get, lambda key: cache.put(key, DICT)
    client = redis_py(server)
    return lambda key: pickle.loads(client.get(key)), lambda key: client.set(key, pickle.dumps(DICT, 5))


def fill(server: servers.Server) -> None:
    """All keys, for both."""
    with Cache.connect(server.url, prefix="load:", near=None) as cache:
        cache.put_many({f"key-{number}": DICT for number in range(KEYS + 1)}, 1)
    pipeline = redis_py(server).pipeline(transaction=False)
    for number in range(KEYS + 1):
        pipeline.set(f"key-{number}", pickle.dumps(DICT, 5))
    pipeline.execute()


def much_read() -> None:
    """95 % get, 5 % put, some keys much more than others."""
    server, zipf = servers.Server(), Zipf()
    fill(server)
    sides = {who: calls(who, server) for who in ("this", "redis-py")}
    print(f"\n95 % get, 5 % put of {KEYS:,} dicts, Zipf 0.99, a tenth of them fits near; calls a second")
    for threads in (1, 8, 64):
        taken: dict[str, list[float]] = {who: [] for who in sides}
        for seed in range(ROUNDS // 2 + 1):
            for who, side in sides.items():
                taken[who].append(load(side, threads, zipf, seed))
        ours, theirs = (statistics.median(counts) for counts in taken.values())
        print(f"  {threads:>2} threads{ours:>16,.0f}  redis-py{theirs:>10,.0f}{ours / theirs:>8.1f} x")
    in_processes(server)
    stats = sides["this"][0].__self__.stats()  # type: ignore[attr-defined]
    print(f"  {stats.near.hits / stats.hits:.0%} of the gets of threads were near")
    server.kill()


def _process(socket: str, number: int, others: Any, told: Any) -> None:
    server, zipf = servers.Server.__new__(servers.Server), Zipf()
    server.socket = socket
    sides = [calls(who, server) for who in ("this", "redis-py")]
    told.send([[load(side, 1, zipf, 4 * seed + number, others) for side in sides] for seed in range(ROUNDS)])


def in_processes(server: servers.Server) -> None:
    """Four processes, each with one thread."""
    spawn = multiprocessing.get_context("spawn")
    lines, others = [spawn.Pipe(duplex=False) for _ in range(4)], spawn.Barrier(4)
    workers = [
        spawn.Process(target=_process, args=(server.socket, number, others, line[1]))
        for number, line in enumerate(lines)
    ]
    for worker in workers:
        worker.start()
    rounds = list(zip(*(line[0].recv() for line in lines), strict=True))
    for worker in workers:
        worker.join()
    ours, theirs = (statistics.median(sum(one[side] for one in four) for four in rounds) for side in (0, 1))
    print(f"   4 processes{ours:>13,.0f}  redis-py{theirs:>10,.0f}{ours / theirs:>8.1f} x")


def reads_and_puts(who: str, server: servers.Server) -> tuple[Callable[[], int], Callable[[int], object]]:
    """One key in the near cache: its current value, and a change."""
    if who == "this":
        cache: Cache[int] = Cache.connect(server.url, prefix="echo:")
        return lambda: cache.get("key")[0] or 0, lambda number: cache.put("key", number)
    client = redis_py(server, near=1000)
    return lambda: int(client.get("number") or 0), lambda number: client.set("number", number)


def _echo(who: str, socket: str, told: Any) -> None:
    """Says when it sees each new value."""
    server = servers.Server.__new__(servers.Server)
    server.socket = socket
    read, seen = reads_and_puts(who, server)[0], 0
    told.send(read())
    while seen < CHANGES:
        now = read()
        if now > seen:
            seen = now
            told.send(time.monotonic_ns())


def change() -> None:
    """From an acknowledged put in one process to the first get of it in another, whose near cache had the key."""
    server, spawn = servers.Server(), multiprocessing.get_context("spawn")
    print("\nA put in one process is read in another after")
    for who in ("this", "redis-py"):
        put = reads_and_puts(who, server)[1]
        hears, told = spawn.Pipe(duplex=False)
        other = spawn.Process(target=_echo, args=(who, server.socket, told))
        other.start()
        hears.recv()
        time.sleep(0.5)
        taken = []
        for number in range(1, CHANGES + 1):
            put(number)
            acknowledged = time.monotonic_ns()
            taken.append((hears.recv() - acknowledged) / 1e3)
            time.sleep(0.0005)
        other.join()
        taken.sort()
        middle, late = (max(taken[int(len(taken) * share)], 0) for share in (0.5, 0.99))
        print(f"  {who:10}{middle:>8.0f} us (median){late:>8.0f} us (p99)")
    server.kill()


def _come_and_go(url: str, seed: int) -> None:
    chance, ends = random.Random(seed), time.monotonic() + 2
    cache: Cache[Any] = Cache.connect(url, prefix="churn:")
    while time.monotonic() < ends:
        key = f"key {chance.randrange(1000)}"
        if chance.random() < 0.2:
            cache.put(key, DICT)
        cache.get(key)


def churn() -> None:
    """Ten processes at a time, each lives for two seconds and goes without a word."""
    server, spawn = servers.Server(), multiprocessing.get_context("spawn")

    def held() -> tuple[int, int]:
        facts = dict(line.split(b":", 1) for line in server.ask("INFO").split(b"\r\n") if b":" in line)
        return int(facts[b"used_memory"]), int(facts[b"connected_clients"])

    states = []
    for generation in range(4):
        workers = [
            spawn.Process(target=_come_and_go, args=(server.url, 10 * generation + number)) for number in range(10)
        ]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        time.sleep(0.5)
        states.append(held())
    print("\nAfter each ten processes that kept things near and went, the server has")
    for memory, clients in states:
        print(f"  {memory / 1e6:.2f} MB, {clients - 1} clients")
    server.kill()


def main() -> None:
    """Measure all of it, or the parts that are named."""
    parts = {"hit": hit, "load": much_read, "change": change, "churn": churn}
    if servers.program() is None:
        print("no Valkey or Redis server: the near cache was not measured")
        return
    for name in sys.argv[1:] or parts:
        parts[name]()


if __name__ == "__main__":
    main()
