"""One client process of a fault-injection run: threads that read and write, and record their calls.

    client.py NUMBER SEED SERVERS COPIES RATE    in a folder with a socket 0, 1, 2 .. for each server, until stdin ends

Each line of the file `log` is one thing that ended. Times are microseconds since 1970 by one clock of all processes:

    read   key began ended rank                       rank 0: a miss
    write  key began ended rank timed has    timed 1: by the clock, its rank is this at least; `has` servers took it
    failed began ended error
    deaf   server since until                         this client did not hear that server
    wrong  text
"""

import contextlib
import faulthandler
import os
import random
import sys
import threading
import time
from typing import Any, Final

from distributed_consistent_cache import Cache, CacheError, InternalError

# Some are written all the time, and most once in some seconds: what is old there stays to be seen.
KEYS: Final = 3000
# Each of these is written some times a second.
OFTEN: Final = frozenset(f"key-{number}" for number in range(50))
THREADS: Final = 4
TIMEOUT: Final = 0.25
# No answer is staler than this, in microseconds, as all times here.
STALE: Final = 2_000_000
# Processes go by the servers' clocks, as well as they can be asked: a write that is timed by them is at most so much
# below its time.
CLOCK_US: Final = 300_000
# Servers are repaired so soon after the last fault, on a machine that is busy.
REPAIR_SECONDS: Final = 20
# The rank of a write: twice its timestamp, and one more for a remove, which beats puts of its time.
RANKS: Final = 2

SINCE_1970: Final = time.time_ns() - time.monotonic_ns()


def now() -> int:
    """Microseconds since 1970, by a clock that cannot be set."""
    return (time.monotonic_ns() + SINCE_1970) // 1000


def connect(servers: int, copies: int) -> Cache[Any]:
    """The cache by way of the sockets in this folder: another process may have other ways to the same servers."""
    urls = [f"unix:///proc/self/cwd/{server}" for server in range(servers)]
    return Cache.connect(urls, replicas=copies, prefix="day:", timeout=TIMEOUT, connect_timeout=None)


class Client:
    """What its threads share."""

    def __init__(self, seed: str, servers: int, copies: int, rate: int) -> None:
        self.seed, self.copies, self.rate = seed, copies, rate
        self.cache = connect(servers, copies)
        self.over = threading.Event()
        # The hot key that was read last, which is therefore in the near cache.
        self.last = "key-0"
        self.file = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def note(self, *words: object) -> None:
        """One line, which is there also if this process is killed after it."""
        os.write(self.file, " ".join(map(str, words)).encode() + b"\n")

    def work(self, thread: int) -> None:
        """Reads and writes until it is over."""
        chance = random.Random(f"{self.seed} {thread}")
        ended = now()
        while not self.over.wait(chance.expovariate(self.rate)):
            began = now()
            calls = [self.read, self.read, self.read_many, self.write, self.write, self.remove]
            # This process was paused, so it missed the invalidations of its near cache.
            if began - ended > STALE:
                calls = [self.read_last]
            try:
                chance.choice(calls)(chance, began)
            except InternalError as error:
                self.note("wrong", repr(error))
            except CacheError as error:
                self.note("failed", began, now(), repr(error))
            except BaseException as error:
                self.note("wrong", repr(error))
                raise
            ended = now()

    def read(self, chance: random.Random, began: int) -> None:
        """One key."""
        key = a_key(chance)
        self.found(key, began, self.cache.get(key))

    def read_last(self, chance: random.Random, began: int) -> None:
        """What was read last, once more."""
        key = self.last
        self.found(key, began, self.cache.get(key))

    def read_many(self, chance: random.Random, began: int) -> None:
        """Some keys at once."""
        keys = {a_key(chance) for _ in range(8)}
        found = self.cache.get_many(keys)
        for key in keys:
            self.found(key, began, found.get(key, (None, -1)))

    def found(self, key: str, began: int, answer: tuple[Any, int]) -> None:
        """An answer is what was put under that key, with that timestamp."""
        value, timestamp = answer
        if timestamp >= 0 and value[:2] != (key, timestamp) and value[:2] != (key, None):
            self.note("wrong", f"F1 {key} is read as {value[:2]} at {timestamp}")
        self.note("read", key, began, now(), RANKS * max(timestamp, 0))
        if key in OFTEN:
            self.last = key

    def write(self, chance: random.Random, began: int) -> None:
        """Puts one key or some, mostly with a timestamp; one of ten writers is late with what it read seconds ago."""
        late = chance.randrange(5_000_000) if chance.random() < 0.1 else 0
        timestamp = None if chance.random() < 0.2 else began - late
        quorum = chance.choice([1, self.copies])
        text = "x" * chance.choice([0, 10, 100, 1_000, 30_000])
        keys = [a_key(chance) for _ in range(chance.choice([1, 1, 1, 10]))]
        self.wrote(set(keys), began, timestamp, 0, 0)
        refused = self.cache.put_many({key: (key, timestamp, text) for key in keys}, timestamp, write_quorum=quorum)
        self.wrote(set(keys) - set(refused), began, timestamp, quorum, 0)

    def remove(self, chance: random.Random, began: int) -> None:
        """Removes one key."""
        key, timestamp, quorum = (
            a_key(chance),
            began if chance.random() < 0.8 else None,
            chance.choice([1, self.copies]),
        )
        self.wrote({key}, began, timestamp, 0, 1)
        if self.cache.remove(key, timestamp, write_quorum=quorum):
            self.wrote({key}, began, timestamp, quorum, 1)

    def wrote(self, keys: set[str], began: int, timestamp: int | None, quorum: int, removes: int) -> None:
        """So many servers have these writes for certain. None before they are tried: they may be there also when there
        was nothing to remove, when too few took them, and when this process dies."""
        rank = RANKS * (began - CLOCK_US if timestamp is None else timestamp) + removes
        for key in keys:
            self.note("write", key, began, now(), rank, int(timestamp is None), quorum)

    def listen(self) -> None:
        """Notes which servers it does not hear, some times a second: from the time at which it last heard them."""
        heard: dict[int, int] = {}
        while not self.over.wait(0.05):
            for server in self.cache.servers():
                if server.state == "down":
                    self.note("deaf", server.id, heard.get(server.id, 0), now())
                else:
                    heard[server.id] = now()

    def await_repair(self) -> None:
        """The faults are over, so all servers must become live soon without a manual repair."""
        began = time.monotonic()
        while stay := {server.id: server.state for server in self.cache.servers() if server.state != "live"}:
            if time.monotonic() - began > REPAIR_SECONDS:
                return self.note("wrong", f"F6: not repaired: {stay}")
            time.sleep(0.05)
        return None


def a_key(chance: random.Random) -> str:
    """Some keys are used more than others."""
    return f"key-{int(KEYS * chance.random() ** 3)}"


def main() -> None:
    """Work until stdin is closed or this process is killed."""
    number, seed, servers, copies, rate = sys.argv[1:]
    client = Client(f"{seed} {number}", int(servers), int(copies), int(rate))
    threads = [threading.Thread(target=client.work, args=(thread,)) for thread in range(THREADS)]
    threads.append(threading.Thread(target=client.listen))
    for thread in threads:
        thread.start()
    with contextlib.suppress(KeyboardInterrupt):
        sys.stdin.read()
    # A call that hangs ends this process, with the stacks of all threads.
    faulthandler.dump_traceback_later(20 + REPAIR_SECONDS, exit=True)
    client.over.set()
    for thread in threads:
        thread.join()
    # On the other days nothing is repaired yet when a repair is asked for.
    if int(seed) % 2:
        client.await_repair()
    client.cache.close()
    faulthandler.cancel_dump_traceback_later()


if __name__ == "__main__":
    main()
