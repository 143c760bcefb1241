"""Zones under load: one dies, freezes or is cut off, and one server grows into three.

Three clients write, read, compute, count and lock. Their timeout is long, so that only a fault makes a call fail.
"""

import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial

from distributed_consistent_cache import Cache
from faults.load import Load
from faults.oracle import STALENESS, Oracle
from faults.proxy import Proxy
from faults.report import Findings, Report, Settings
from faults.workloads.decisions import Decision
from faults.workloads.kept_values import KeptValues
from support.in_process import dccache
from support.servers import Server
from support.topologies import poll
from support.zones import ZonedServers

CLIENTS = ("a", "b", "c")
TIMEOUT = 1.5
# Long enough for every client to notice a fault, and for its near cache to expire.
FAULT_SECONDS = 2 * TIMEOUT + STALENESS + 1
FULL_OPTIONS = ("--maxmemory", "8mb")
# As in the scenarios `full-fleet-*`.
LOST_SHARE_MAX_WHEN_FULL = 0.04
# How many of the majority's calls may raise in a partition, and for how long after its last link has healed.
RAISED_SHARE_MAX = 0.01
HEALING_SECONDS = 5.0


class Run(contextlib.ExitStack):
    def __init__(self, settings: Settings, zones: str, *server_options: str) -> None:
        super().__init__()
        self.fleet = ZonedServers(self._start_server, zones, *server_options)
        self.load = self.enter_context(Load(settings.seed))
        self._rate = 500 if settings.is_long else 40
        self._lost_keys: list[int] = []

    def _start_server(self, *options: str) -> Server:
        server = Server(*options)
        self.callback(server.kill)
        return server

    def link_zones(self, zones: str) -> tuple[list[str], dict[frozenset[str], list[Proxy]]]:
        """Puts proxies around these zones. Returns the clients' URLs, and the proxies between each two zones."""
        # A server's URL is its identity, so it is the same for all clients. Each has its own sockets in its folder.
        links: dict[frozenset[str], list[Proxy]] = {}
        for name in CLIENTS:
            (self.load.folder / name).mkdir()
            for number, server in enumerate(self.fleet.servers):
                path = self.load.folder / name / str(number)
                ends = frozenset((name, self.fleet.zones[number]))
                if len(ends) == 1 or ends.isdisjoint(zones):
                    path.symlink_to(server.socket)
                else:
                    links.setdefault(ends, []).append(self.enter_context(Proxy(server.socket, str(path))))

        return [f"unix:///proc/self/cwd/{number}?zone={zone}" for number, zone in enumerate(self.fleet.zones)], links

    def start(self, urls: list[str], **options: object) -> None:
        settings = {"workers": 3, "rate": self._rate, "writers": CLIENTS, "timeout": TIMEOUT, "connect_timeout": 30}
        for name in CLIENTS:
            self.load.add(name, "kept_values:KeptValues", urls, **settings, **options)
            self.load.ask("ping", name)

        self.wait_until_in_sync()
        self.load.ask("fill")
        self.load.start()
        self.load.wait_for_calls(50, "calls before the fault")

    def wait_until_in_sync(self) -> None:
        poll(lambda: all(self.load.ask("is_in_sync")), "all servers to be in sync")

    def command(self, *words: str) -> None:
        self.load.note(" ".join(words))
        done = dccache("fleet", *words, "--server", self.fleet.plain_urls[0])
        assert done.returncode == 0, done

    def count_lost_keys(self, clients: Sequence[str] = CLIENTS) -> None:
        self._lost_keys += self.load.ask("lost_keys", *clients)

    def kill_and_restart(self, zone: str) -> None:
        self.load.note(f"zone {zone} dies")
        self.fleet.kill(zone)
        time.sleep(STALENESS + 1)
        self.count_lost_keys()

        self.load.note(f"zone {zone} restarts empty")
        for server in self.fleet.of(zone):
            server.start()
        self.wait_until_in_sync()

    def report(self, healthy: Sequence[str] = CLIENTS, *, is_full: bool = False) -> Report:
        """healthy: the clients whose plain calls must all succeed."""
        self.load.ask("finish")
        self.count_lost_keys()
        self.load.history.update()
        report = Report(self.load, Oracle(self.load.history.calls))

        calls = [call for call in self.load.history.calls if call.client in healthy]
        errors = [call for call in calls if call.error]
        misses = sum(call.action == "read" and call.failed for call in calls)
        lost = max(self._lost_keys)
        report.figures |= {"keys lost": lost, "misses": misses, "failed plain calls": len(errors)}

        keys = len(CLIENTS) * KeptValues.KEYS_EACH
        report.expect(not errors, f"plain calls failed: {errors[:3]}")
        report.expect(lost <= (LOST_SHARE_MAX_WHEN_FULL * keys if is_full else 0), f"{lost} of {keys} keys were lost")
        report.expect(is_full or not misses, f"{misses} reads missed")
        self._check_conditional_writes(report, healthy)
        return report

    def _check_conditional_writes(self, report: Report, healthy: Sequence[str]) -> None:
        outcomes = dict(zip(CLIENTS, self.load.ask("outcome"), strict=True))
        holds = sorted(hold for outcome in outcomes.values() for hold in outcome["holds"])
        doubles = [(one, other) for one, other in itertools.pairwise(holds) if one[0] == other[0] and other[1] < one[2]]
        report.expect(not doubles, f"locks had two holders: {doubles[:3]}")

        (counter,) = self.load.ask("counter", healthy[0])
        tried = sum(outcome["increments"].get("tried", 0) for outcome in outcomes.values())
        acknowledged = sum(outcome["increments"].get("acknowledged", 0) for outcome in outcomes.values())
        report.expect(acknowledged <= counter <= tried, f"the counter is {counter}, not {acknowledged} to {tried}")

        report.figures |= {
            "locks held": len(holds),
            "double holders": len(doubles),
            "increments": f"{counter}, of {acknowledged} acknowledged and {tried} tried",
            "conditional errors": self.conditional_errors(healthy),
        }

    def conditional_errors(self, clients: Sequence[str] = CLIENTS) -> list[str]:
        return [error for outcome in self.load.ask("outcome", *clients) for error in outcome["errors"]]


def zone_fails(zones: str, replicas: int, settings: Settings, *, is_labelled: bool = True) -> Report:
    """Zone a dies, and restarts empty. Then zone b freezes, as a host does that has lost its power."""
    with Run(settings, zones) as run:
        run.start(run.fleet.urls if is_labelled else run.fleet.plain_urls, replicas=replicas)
        run.kill_and_restart("a")

        run.load.note("zone b freezes")
        for server in run.fleet.of("b"):
            server.stop()
        time.sleep(FAULT_SECONDS)

        if replicas == 2:
            # The counter's final value needs both.
            run.load.ask("finish")
            run.count_lost_keys()
            for server in run.fleet.of("b"):
                server.resume()
            run.wait_until_in_sync()
        return run.report()


def growth(settings: Settings) -> Report:
    """The clients know only the first server. After the growth, each server dies in turn."""
    with Run(settings, "abc") as run:
        run.start(run.fleet.plain_urls[:1])
        run.command("zones", "0=a")
        run.command("add", run.fleet.urls[1])
        run.command("add", run.fleet.urls[2])
        run.command("replicas", "2")
        errors = run.conditional_errors()

        for zone in "abc":
            run.kill_and_restart(zone)

        report = run.report()
        report.expect(not errors, f"conditional writes failed during the growth: {errors[:3]}")
        return report


def death_during_change(settings: Settings) -> Report:
    """A zone dies while a third replica is added. Once that has ended, two zones die, and writes need no majority."""
    with Run(settings, "aabbcc") as run:
        run.start(run.fleet.urls, replicas=2, write_quorum="one")
        with Cache.connect(run.fleet.urls, timeout=TIMEOUT) as operator:
            operator.change_placement(replicas=3)
        # The keys begin to move after 3 seconds.
        time.sleep(1 + settings.seed % 3)
        run.kill_and_restart("b")
        run.command("repair")

        run.load.note("zones a and c die")
        run.fleet.kill("a")
        run.fleet.kill("c")
        time.sleep(STALENESS + 1)
        return run.report()


def full(settings: Settings) -> Report:
    """A full fleet gets zones and a third replica, and then a zone dies."""
    with Run(settings, "aabbcc", *FULL_OPTIONS) as run:
        with Cache.connect(run.fleet.plain_urls, replicas=2, timeout=20, compression=None) as cache:
            cache.put_many((f"old-{number}", bytes(20_000)) for number in range(1500))
        assert all(b"evicted_keys:0" not in server.ask("INFO", "stats") for server in run.fleet.servers)

        run.start(run.fleet.plain_urls, replicas=2, filler_bytes=20_000)
        run.command("zones", *(f"{number}={zone}" for number, zone in enumerate(run.fleet.zones)))
        run.kill_and_restart("a")
        run.command("replicas", "3")
        run.fleet.kill("b")
        time.sleep(STALENESS + 1)
        return run.report(is_full=True)


def cut_off(settings: Settings, quorum: str = "majority") -> Report:
    """Each client is in the zone of its name. No packet passes between zone c and the others for a while."""
    with Run(settings, "aaabbbccc") as run:
        urls, links_by_zones = run.link_zones("c")
        links = [link for between in links_by_zones.values() for link in between]
        run.start(urls, replicas=3, write_quorum=quorum, read_quorum=quorum)

        run.load.note("zone c is cut off")
        cut_at = time.monotonic()
        for link in links:
            link.stalled = "requests"
        time.sleep(FAULT_SECONDS)
        early_errors = len(run.conditional_errors("ab"))
        time.sleep(FAULT_SECONDS)
        run.count_lost_keys("ab")
        holds = [hold for outcome in run.load.ask("outcome", "a", "b") for hold in outcome["holds"]]
        errors_while_cut = run.conditional_errors("ab")

        run.load.note("the partition ends")
        for link in links:
            link.heal()
        healed_at = time.monotonic()
        time.sleep(HEALING_SECONDS)
        run.wait_until_in_sync()
        run.load.wait_for_calls(50, "calls after the partition", lambda call: not call.error)

        report = run.report("ab")
        outcomes = run.load.ask("outcome", "a", "b")
        raised_at = [at for outcome in outcomes for at in outcome["raised at"]]
        _check_errors(report, sum(outcome["calls"] for outcome in outcomes), [at - healed_at for at in raised_at])
        # An increment that its replica never answers may have been applied, so it cannot be repeated.
        errors = [error for error in errors_while_cut if not error.startswith("incr")]
        report.expect(not errors, f"locks of the majority failed: {errors[:3]}")
        late_errors = len(errors_while_cut) - early_errors
        report.expect(not late_errors, f"{late_errors} increments failed after the majority had noticed the partition")
        report.expect(any(began > cut_at + FAULT_SECONDS for _, began, _ in holds), "the majority got no lock")
        return report


def partitions(settings: Settings) -> Findings:
    """One zone after another is cut off for 0.3 to 10 s, and its links heal one by one. Even seeds read a majority."""
    chance = random.Random(settings.seed)
    quorums = {"write_quorum": "majority", "read_quorum": "one" if settings.seed % 2 else "majority"}
    with Run(settings, "abc") as run:
        urls, links = run.link_zones("abc")
        for name in CLIENTS:
            run.load.add(name, "decisions:Decisions", urls, workers=2, rate=30, replicas=3, timeout=0.5, **quorums)
            run.load.ask("ping", name)
        run.wait_until_in_sync()
        run.load.start()

        periods = []
        for _ in range(10 if settings.is_long else 3):
            zone = chance.choice(CLIENTS)
            cut_at = time.monotonic()
            _cut_and_heal([proxies for ends, proxies in links.items() if zone in ends], chance)
            healed_at = time.monotonic()
            time.sleep(HEALING_SECONDS + 1)
            periods.append((zone, cut_at, healed_at, time.monotonic()))

        run.load.ask("finish")
        calls = [(name, Decision(*call)) for name in CLIENTS for call in run.load.ask("decisions", name)[0]]

    prizes = Counter(call.prize for _, call in calls if call.prize)
    doubles = [prize for prize, winners in prizes.items() if winners > 1]
    report = Findings({"partitions": len(periods), "decisions won": len(prizes), "won twice": len(doubles)})
    report.expect(prizes and not doubles, f"two calls have won each of {doubles[:5]}")

    of_majority = [
        (call.error, call.ended - healed_at)
        for zone, cut_at, healed_at, ended_at in periods
        for name, call in calls
        if name != zone and cut_at <= call.ended < ended_at
    ]
    report.figures["errors"] = dict(Counter(error for error, _ in of_majority if error))
    _check_errors(report, len(of_majority), [seconds for error, seconds in of_majority if error])
    return report


def _cut_and_heal(links: list[list[Proxy]], chance: random.Random) -> None:
    for proxy in itertools.chain(*links):
        proxy.stalled = "requests"
    time.sleep(chance.choice([0.3, 0.6, 1, 2, 4, 9]))

    for proxies in chance.sample(links, len(links)):
        time.sleep(chance.choice([0, 0.5]))
        for proxy in proxies:
            proxy.heal()


def _check_errors(report: Findings, calls: int, raised_after: list[float]) -> None:
    """Judges the majority's calls. raised_after: for each that raised, the seconds since the last link healed."""
    latest = max([0.0, *raised_after])
    report.figures["raised in the majority"] = f"{len(raised_after)} of {calls}, until {latest:.1f} s after healing"
    report.expect(len(raised_after) <= RAISED_SHARE_MAX * calls, "too many calls of the majority raised")
    report.expect(latest <= HEALING_SECONDS, "a call of the majority raised long after the partition")


SCENARIOS = {
    "zone-2-of-6": partial(zone_fails, "aabbcc", 2),
    "zone-2-of-4": partial(zone_fails, "aabb", 2),
    "zone-3-of-9": partial(zone_fails, "aaabbbccc", 3),
    "zone-growth": growth,
    "zone-dies-during-change": death_during_change,
    "zone-full": full,
    "zone-cut-off": cut_off,
    "zone-partitions": partitions,
}
