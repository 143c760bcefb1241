"""Stored values on a fleet, under a random mix of faults.

3 or 4 servers, each with its own faults  <--  client 0, through proxies that cut, hold and slow its links
                                          <--  clients 1 to 3; any client may be killed or paused
"""

import contextlib
import math
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from faults.history import Fault
from faults.load import Load
from faults.oracle import STALENESS, Oracle
from faults.proxy import Proxy
from faults.replicas import Contents, Replicas
from faults.report import Report, Settings
from support.servers import Server, free_port

CLIENTS = ("0", "1", "2", "3")
WORKLOAD = "values:SharedValues"
SECONDS = 15.0
PREFIX = "load:"
TIMEOUT = 0.25
# A call may send a heartbeat, and then makes at most three attempts, with one timeout each. The machine may be busy.
CALL_SECONDS_MAX = 5 * TIMEOUT + 1.5

# Each server fault, and for how many seconds its loss of data may go unnoticed. None if it loses nothing.
SERVER_FAULTS = {
    "kill": 0,
    "old snapshot": 0,
    "pause": None,
    "full": math.inf,
    "eviction": math.inf,
    "flush": STALENESS,
    "demotion": STALENESS,
    "disconnect": None,
    "script flush": None,
    "slow command": None,
}
COMMANDS = {
    "flush": ("FLUSHALL",),
    "disconnect": ("CLIENT", "KILL", "TYPE", "normal"),
    "script flush": ("SCRIPT", "FLUSH"),
    "slow command": ("DEBUG", "SLEEP", "0.4"),
}
LINK_FAULTS = ("partition", "held requests", "held replies", "slow link", "fragments")
CLIENT_FAULTS = ("client kill", "client pause", "long client pause")
NEVER = (0.0, 0.0)


class Run:
    def __init__(self, settings: Settings, stack: contextlib.ExitStack) -> None:
        self.seed = settings.seed
        chance = random.Random(self.seed)
        self.copies = chance.choice([2, 2, 2, 3])
        self.servers = [Server("--enable-debug-command", "yes") for _ in range(chance.choice([3, 3, 4]))]
        for server in self.servers:
            stack.callback(server.kill)
        # A run has few kinds of fault, so that each pair meets in some run.
        self.kinds = chance.sample(list(SERVER_FAULTS), chance.randint(1, 4))
        self.kinds += chance.sample(LINK_FAULTS, chance.randint(0, 2))
        self.client_kinds = chance.sample(CLIENT_FAULTS, chance.randint(0, 2))
        # In most runs one server fails at a time, so the oracle can hold the others to their writes.
        self.turn = threading.Lock() if chance.random() < 0.7 else contextlib.nullcontext()
        self.is_over = threading.Event()
        self.load = stack.enter_context(Load(self.seed))
        # A server's URL is its identity, so it is the same for all clients. Each has its own sockets in its folder.
        self.proxies = []
        for name in (*CLIENTS, "first repair", "last repair"):
            (self.load.folder / name).mkdir()
            for number, server in enumerate(self.servers):
                path = self.load.folder / name / str(number)
                if name == CLIENTS[0]:
                    self.proxies.append(stack.enter_context(Proxy(server.socket, str(path))))
                else:
                    path.symlink_to(server.socket)
        urls = [f"unix:///proc/self/cwd/{number}" for number in range(len(self.servers))]
        options = {"replicas": self.copies, "prefix": PREFIX, "timeout": TIMEOUT, "connect_timeout": None}
        # The long run needs a whole core.
        rate = 1000 if settings.is_long else 200
        self.add_client = partial(
            self.load.add, workload="values:SharedValues", url=urls, workers=4, rate=rate, **options
        )

    def run(self) -> Report:
        load = self.load
        self._repair("first repair")
        for name in CLIENTS:
            self.add_client(name)
        load.ask("start", *CLIENTS)
        with ThreadPoolExecutor(len(self.servers) + 1) as pool:
            injectors = [pool.submit(self._disturb_server, number) for number in range(len(self.servers))]
            injectors.append(pool.submit(self._disturb_clients))
            try:
                time.sleep(SECONDS)
            finally:
                self.is_over.set()
        for injector in injectors:
            injector.result()
        load.ask("finish", *CLIENTS)
        # With the other seeds, the last repair finds the work undone. But the resync after an eviction may drop a value
        # that the live replicas have evicted (rule 13), and the oracle would take that for a fault of the repair.
        if self.seed % 2 or "eviction" in self.kinds:
            load.ask("await_repair", *CLIENTS)
        load.stop(*CLIENTS)
        before = self._contents()
        self._repair("last repair")
        load.history.update()
        calls, faults = load.history.calls, load.history.faults
        report = Report(load, Oracle(calls, replicas=Replicas(self.copies, faults, before, self._contents())))
        for name in CLIENTS:
            slowest = max(call.ended - call.began for call in calls if call.client == name)
            paused = sum(one.ended - one.began for one in faults if one.client == name and "pause" in one.name)
            report.expect(slowest <= CALL_SECONDS_MAX + paused, f"a call of client {name} took {slowest:.2f} s")
        return report

    def _repair(self, name: str) -> None:
        """One repair by a new process."""
        self.add_client(name)
        self.load.ask("repair", name)
        self.load.stop(name)

    def _contents(self) -> Contents:
        def ranks(server: Server) -> dict[str, int]:
            names = [name.decode() for name in server.ask("KEYS", f"{PREFIX}[^~]*")]
            records = zip(names, server.ask("MGET", *names) if names else [], strict=True)
            return {name.removeprefix(PREFIX): int.from_bytes(record[2:10]) for name, record in records if record}

        return list(map(ranks, self.servers))

    def _wait(self, chance: random.Random, least: float, most: float) -> tuple[float, float]:
        """Returns the start and the end of the wait, which the end of the run cuts short."""
        began = time.monotonic()
        self.is_over.wait(chance.uniform(least, most))
        return began, time.monotonic()

    def _disturb_server(self, number: int) -> None:
        """One fault after another, with pauses in which the guarantees apply again."""
        chance = random.Random(f"{self.seed} server {number}")
        wait = partial(self._wait, chance)
        while not self.is_over.wait(chance.uniform(0.2, 6)):
            kind = chance.choice(self.kinds)
            with self.turn:
                began = time.monotonic()
                if kind in LINK_FAULTS:
                    silent = _link_fault(kind, self.proxies[number], wait)
                    details = {"client": CLIENTS[0]}
                else:
                    silent = self._server_fault(kind, self.servers[number], chance)
                    unnoticed = SERVER_FAULTS[kind]
                    until = time.monotonic() + unnoticed if unnoticed else 0.0
                    details = {"loses_data": unnoticed is not None, "unnoticed_until": until}
                self.load.history.faults.append(Fault(kind, began, time.monotonic(), number, silent=silent, **details))
                wait(0, 2)

    def _server_fault(self, kind: str, server: Server, chance: random.Random) -> tuple[float, float]:
        """Injects a fault and ends it. Returns the time in which the server certainly did not answer."""
        wait, silent = partial(self._wait, chance), NEVER
        match kind:
            case "kill" | "old snapshot":
                if kind == "old snapshot":
                    server.ask("SAVE")
                    wait(0, 1)
                server.kill()
                silent = wait(0.05, 3)
                server.start(saved=kind == "old snapshot")
            case "pause":
                server.stop()
                silent = wait(0.05, 3)
                server.resume()
            case "full" | "eviction":
                policy, limit = "noeviction", 1
                if kind == "eviction":
                    server.ask("DEBUG", "POPULATE", 2_000, "other", 1_000)
                    used = int(server.ask("INFO", "memory").partition(b"used_memory:")[2].split()[0])
                    policy, limit = "allkeys-random", used - chance.randrange(1_000_000)
                server.ask("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", limit)
                wait(0.05, 2)
                server.ask("CONFIG", "SET", "maxmemory", 0)
            case "demotion":
                # It becomes a read-only replica of another server, including that one's metadata key.
                other, port = chance.choice([other for other in self.servers if other is not server]), free_port()
                # If the other one has a fault too, this one waits for it.
                with contextlib.suppress(OSError):
                    other.ask("CONFIG", "SET", "port", port, "repl-diskless-sync-delay", 0, seconds=1)
                server.ask("REPLICAOF", "127.0.0.1", port)
                wait(0.05, 3)
                while server.ask("ROLE")[0] != b"master":
                    # It refuses while it loads.
                    with contextlib.suppress(RuntimeError):
                        server.ask("REPLICAOF", "NO", "ONE")
            case _:
                server.ask(*COMMANDS[kind])
        return silent

    def _disturb_clients(self) -> None:
        chance = random.Random(f"{self.seed} clients")
        while self.client_kinds and not self.is_over.wait(chance.uniform(0.2, 4)):
            name, kind, began = chance.choice(CLIENTS), chance.choice(self.client_kinds), time.monotonic()
            if kind == "client kill":
                self.load.restart(name)
            else:
                self.load.processes[name].send_signal(signal.SIGSTOP)
                self._wait(chance, *((0.1, 4) if kind == "client pause" else (STALENESS + 0.1, 5)))
                self.load.processes[name].send_signal(signal.SIGCONT)
            self.load.history.faults.append(Fault(kind, began, time.monotonic(), client=name))


def _link_fault(kind: str, proxy: Proxy, wait: partial[tuple[float, float]]) -> tuple[float, float]:
    """Like `Run._server_fault`, for the link of one client."""
    match kind:
        case "partition":
            proxy.cut()
        case "held requests" | "held replies":
            proxy.stalled = kind.removeprefix("held ")
        case "slow link":
            proxy.pause_seconds = 0.03
        case "fragments":
            proxy.piece_bytes = 7
    span = wait(0.1, 3)
    proxy.heal()
    return NEVER if kind in ("slow link", "fragments") else span


def run(settings: Settings) -> Report:
    with contextlib.ExitStack() as stack:
        return Run(settings, stack).run()


SCENARIOS = {"fleet-random": run}
