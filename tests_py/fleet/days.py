"""Fault-injection runs on real servers: clients work for some seconds, while servers and clients have faults.

    PYTHONPATH=tests_py python -m fleet.days --minutes 30 --seed 1

    servers 0 1 2, each with its own faults  <--  client 0 by way of lines that are cut, held up and slow
                                             <--  clients 1 2 3, which are killed and stopped, and started anew

A seed decides which faults there are, in which order and how long; what they meet is up to the machine. When a promise
is broken, all that was done is printed.
"""

import argparse
import contextlib
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from servers import Server, free_port

from .client import STALE, TIMEOUT, now
from .line import Line
from .oracle import FOREVER, Fault, Oracle, Stale

# Where clients find this package.
ENVIRONMENT: Final = {
    **os.environ,
    "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]),
}

CLIENTS: Final = 4
SECONDS: Final = 15.0

# A call sends a heartbeat if there was none lately, and then makes at most three attempts, with one timeout
# each time; and this machine may be busy.
LONGEST: Final = round((5 * TIMEOUT + 1.5) * 1e6)

SETTLE: Final = """
import json, sys
from fleet.client import connect
cache = connect(*map(int, sys.argv[1:]))
report = cache.sync()
print(json.dumps([report.converged, *(server.state for server in cache.servers())]))
"""


class Day:
    """One of them."""

    def __init__(self, seed: int, rate: int = 250) -> None:
        """rate: the calls a second that each thread of a client aims for."""
        self.seed, self.rate = seed, rate
        chance = random.Random(seed)
        self.copies = chance.choice([2, 2, 2, 3])
        self.servers = [Server("--enable-debug-command", "yes") for _ in range(chance.choice([3, 3, 4]))]
        # Few kinds a day: each meets the others in some.
        self.of_servers = chance.sample(list(SERVER_FAULTS), chance.randint(1, 4))
        self.of_lines = chance.sample(list(LINE_FAULTS), chance.randint(0, 2))
        self.of_clients = chance.sample(["killed", "stopped", "stopped for long"], chance.randint(0, 2))
        # On most days one server has a fault at a time, so that the others can be held to what they know.
        one_at_a_time = threading.Lock()
        self.turn = one_at_a_time if chance.random() < 0.7 else contextlib.nullcontext()
        self.oracle = Oracle(len(self.servers))
        self.over = threading.Event()
        self.clients: dict[int, subprocess.Popen[str]] = {}
        self.stopped: Counter[int] = Counter()
        self.folder = tempfile.TemporaryDirectory(prefix="dcc-day-", ignore_cleanup_errors=True)
        self.lines: list[Line] = []

    def run(self, seconds: float = SECONDS) -> Oracle:
        """Lets it happen, and says what was broken."""
        try:
            self.settle()
            for number in range(CLIENTS):
                self.start_client(number)
            threads = [threading.Thread(target=self.trouble_server, args=(of,)) for of in range(len(self.servers))]
            threads.append(threading.Thread(target=self.trouble_clients))
            for thread in threads:
                thread.start()
            time.sleep(seconds)
            self.over.set()
            for thread in threads:
                thread.join()
            self.end_clients()
            self.judge()
        finally:
            for client in self.clients.values():
                kill(client)
            for line in self.lines:
                line.close()
            for server in self.servers:
                server.kill()
            self.folder.cleanup()
        return self.oracle

    def folder_of(self, name: str, *, has_lines: bool = False) -> Path:
        """A folder with the sockets of all servers, for a process that works there."""
        folder = Path(self.folder.name, name)
        if not folder.exists():
            folder.mkdir()
            for number, server in enumerate(self.servers):
                if has_lines:
                    self.lines.append(Line(str(folder / str(number)), server.socket))
                else:
                    (folder / str(number)).symlink_to(server.socket)
        return folder

    def start_client(self, number: int) -> None:
        """Starts one, also in the place of one that died."""
        folder = self.folder_of(str(number), has_lines=number == 0)
        given = map(str, (number, self.seed, len(self.servers), self.copies, self.rate))
        with (folder / "errors").open("a") as errors:
            self.clients[number] = subprocess.Popen(
                [sys.executable, "-m", "fleet.client", *given],
                cwd=folder, env=ENVIRONMENT, stdin=subprocess.PIPE, stderr=errors, text=True,
            )  # fmt: skip

    def end_clients(self) -> None:
        """Has all end what they do: none hangs."""
        for client in self.clients.values():
            assert client.stdin is not None
            client.stdin.close()
        for number, client in self.clients.items():
            if code := client.wait(timeout=60):
                errors = Path(self.folder.name, str(number), "errors").read_text(encoding="utf-8")
                self.oracle.broken.append(f"client {number} ended with {code}: {errors[-10_000:]}")

    def settle(self) -> None:
        """One repair by a process that has just come: all servers are live after it."""
        numbers = [str(len(self.servers)), str(self.copies)]
        done = subprocess.run(
            [sys.executable, "-c", SETTLE, *numbers],
            cwd=self.folder_of("settle"), env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, timeout=60, check=True,
        )  # fmt: skip
        converged, *states = json.loads(done.stdout)
        if not converged or set(states) != {"live"}:
            self.oracle.broken.append(f"F6: after a repair: {converged=}, {states}")

    def held(self) -> list[dict[str, int]]:
        """The rank of what each server has under each key."""
        all_held = []
        for server in self.servers:
            names = [name for name in server.ask("KEYS", "day:*") if not name.startswith(b"day:~")]
            records = server.ask("MGET", *names) if names else []
            found = zip(names, records, strict=True)
            all_held.append({name[4:].decode(): int.from_bytes(record[2:10]) for name, record in found if record})
        return all_held

    def judge(self) -> None:
        """All is quiet: repairs once, and has the oracle look at everything."""
        before = self.held()
        self.settle()
        after = self.held()
        holders = {
            key: frozenset(place for place, held in enumerate(after) if key in held) for held in after for key in held
        }
        self.oracle.owners = {key: of for key, of in holders.items() if len(of) == self.copies}
        for number in self.clients:
            with Path(self.folder.name, str(number), "log").open(encoding="utf-8") as log:
                self.oracle.take(number, log)
        self.oracle.check()
        self.oracle.end(before, after, self.copies)
        for number, took in self.oracle.slowest.items():
            if took > LONGEST + self.stopped[number]:
                self.oracle.broken.append(f"a call of client {number} took {took / 1e6:.2f} s")

    def wait(self, chance: random.Random, least: float, most: float) -> bool:
        """Some time passes; whether the day goes on."""
        return not self.over.wait(chance.uniform(least, most))

    def trouble_server(self, number: int) -> None:
        """One fault after the other, with pauses in which what is promised after them can be seen."""
        chance = random.Random(f"{self.seed} server {number}")
        while self.wait(chance, 0.2, 6):
            what = chance.choice(self.of_servers + self.of_lines)
            with self.turn:
                self.oracle.faults.append(self.trouble(number, what, chance))
                self.wait(chance, 0, 2)

    def trouble(self, number: int, what: str, chance: random.Random) -> Fault:
        """Does it, and undoes it after some time."""
        began = now()
        if what in LINE_FAULTS:
            silent = self.trouble_line(self.lines[number], what, chance)
            return Fault(number, 0, what, began, now(), silent=silent)
        silent = SERVER_FAULTS[what](self, self.servers[number], chance)
        ended = now()
        soon = ended + STALE
        unnoticed = {"flushed": soon, "replica": soon, "full": FOREVER, "evicts": FOREVER}.get(what, 0)
        forgets = what in ("killed", "comes back old", "flushed", "replica", "full", "evicts")
        return Fault(number, None, what, began, ended, forgets, unnoticed, silent)

    def trouble_line(self, line: Line, what: str, chance: random.Random) -> tuple[int, int]:
        """Something is wrong between one client and a server."""
        LINE_FAULTS[what](line)
        since = now()
        self.wait(chance, 0.1, 3)
        until = now()
        line.is_cut, line.pause, line.piece = False, 0.0, 1 << 16
        line.held.clear()
        return (since, until) if what in ("cut", "requests wait", "answers wait") else (0, 0)

    def trouble_clients(self) -> None:
        """One client after the other is killed in the middle of what it does, or stopped for a while."""
        chance = random.Random(f"{self.seed} clients")
        while self.of_clients and self.wait(chance, 0.2, 4):
            number, what = chance.randrange(CLIENTS), chance.choice(self.of_clients)
            client, began = self.clients[number], time.monotonic()
            if what == "killed":
                kill(client)
                self.start_client(number)
            else:
                client.send_signal(signal.SIGSTOP)
                self.wait(chance, *((0.1, 4) if what == "stopped" else (STALE / 1e6 + 0.1, 5)))
                client.send_signal(signal.SIGCONT)
                self.stopped[number] += round((time.monotonic() - began) * 1e6)
            self.oracle.counts[f"client {what}"] += 1


def kill(client: subprocess.Popen[str]) -> None:
    """Kills it, and closes what led to it."""
    with client:
        client.kill()


def _silence(day: Day, chance: random.Random) -> tuple[int, int]:
    since = now()
    day.wait(chance, 0.05, 3)
    return since, now()


def _killed(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    server.kill()
    silent = _silence(day, chance)
    server.start()
    return silent


def _comes_back_old(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    server.ask("SAVE")
    day.wait(chance, 0, 1)
    server.kill()
    silent = _silence(day, chance)
    server.start(saved=True)
    return silent


def _stopped(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    server.stop()
    silent = _silence(day, chance)
    server.go_on()
    return silent


def _full(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    server.ask("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 1)
    day.wait(chance, 0.05, 2)
    server.ask("CONFIG", "SET", "maxmemory", 0)
    return 0, 0


def _evicts(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    server.ask("DEBUG", "POPULATE", 2_000, "other", 1_000)
    used = next(line for line in server.ask("INFO", "memory").split() if line.startswith(b"used_memory:"))
    most = int(used.partition(b":")[2]) - chance.randrange(1_000_000)
    server.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", most)
    day.wait(chance, 0.05, 2)
    server.ask("CONFIG", "SET", "maxmemory", 0)
    return 0, 0


def _replica(day: Day, server: Server, chance: random.Random) -> tuple[int, int]:
    """The server becomes a read-only replica of another, including its metadata key."""
    other = chance.choice([other for other in day.servers if other is not server])
    port = free_port()
    # The other one may have a fault as well: then this one waits for it.
    with contextlib.suppress(OSError):
        other.ask("CONFIG", "SET", "port", port, "repl-diskless-sync-delay", 0, seconds=1)
    server.ask("REPLICAOF", "127.0.0.1", port)
    day.wait(chance, 0.05, 3)
    while server.ask("ROLE")[0] != b"master":
        # It refuses while it loads.
        with contextlib.suppress(RuntimeError):
            server.ask("REPLICAOF", "NO", "ONE")
    return 0, 0


def _asked(*command: str | float) -> Callable[[Day, Server, random.Random], tuple[int, int]]:
    def ask(_: Day, server: Server, __: random.Random) -> tuple[int, int]:
        server.ask(*map(str, command))
        return 0, 0

    return ask


SERVER_FAULTS: Final[dict[str, Callable[[Day, Server, random.Random], tuple[int, int]]]] = {
    "killed": _killed,
    "comes back old": _comes_back_old,
    "stopped": _stopped,
    "full": _full,
    "evicts": _evicts,
    "flushed": _asked("FLUSHALL"),
    "replica": _replica,
    "hangs up": _asked("CLIENT", "KILL", "TYPE", "normal"),
    "forgets scripts": _asked("SCRIPT", "FLUSH"),
    "sleeps": _asked("DEBUG", "SLEEP", 0.4),
}

LINE_FAULTS: Final[dict[str, Callable[[Line], None]]] = {
    "cut": Line.cut,
    "requests wait": lambda line: line.held.add("requests"),
    "answers wait": lambda line: line.held.add("answers"),
    "slow": lambda line: setattr(line, "pause", 0.03),
    "in pieces": lambda line: setattr(line, "piece", 7),
}


def days(seed: int, minutes: float) -> Iterator[tuple[int, Oracle]]:
    """One day after the other."""
    end = time.monotonic() + minutes * 60
    while time.monotonic() < end:
        yield seed, Day(seed).run()
        seed += 1


def how_stale(answers: int, stale: list[Stale]) -> str:
    """How many answers were not stale, and how stale the others were: all, and those for which a server still had the
    newest write for certain."""
    lines = [f"{answers:,} answers, {1 - len(stale) / max(answers, 1):.4%} not stale at all"]
    kept = [one for one in stale if one.was_kept]
    for whose, some in {"all others": stale, "those whose newest write was not lost": kept}.items():
        lines.append(f"{whose}: {len(some):,}")
        for which in ("newest", "first") if some else ():
            ages = sorted(getattr(one, which) / 1e6 for one in some)
            shares = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "max": 1}
            found = [f"{name} {ages[math.ceil(share * len(ages)) - 1]:.4f}" for name, share in shares.items()]
            late = sum(age > STALE / 1e6 for age in ages)
            lines.append(f"  seconds since the {which} write that it lacks: {', '.join(found)}; {late:,} above 2")
    return "\n".join(lines)


def main() -> int:
    """Counts what happened, and prints what was broken."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=2)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    counts: Counter[str] = Counter()
    stale: list[Stale] = []
    for seed, oracle in days(given.seed, given.minutes):
        counts += oracle.counts + Counter(fault.what for fault in oracle.faults if fault.what != "deaf")
        stale += oracle.stale()
        counts["days"] += 1
        counts["broken"] += len(oracle.broken)
        print(f"day {seed}: {dict(oracle.counts)}", flush=True)
        for line in oracle.broken[:10]:
            print(f"  {line}", flush=True)
    print(json.dumps(counts, indent=1))
    print(how_stale(counts["hits"], stale), flush=True)
    return counts["broken"] > 0


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        os._exit(main())
