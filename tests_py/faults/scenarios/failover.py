"""Stored values through reshardings and failovers that lose no write.

The clients are 16 threads, 200 tasks, and a process that only reads. Each must find a new primary by itself.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from distributed_consistent_cache import Cache
from faults.history import Call, Log
from faults.load import Load
from faults.oracle import Oracle
from faults.report import Report, Settings
from faults.workloads.values import OwnedValues, next_value
from support.connecting import TIMEOUT_SECONDS
from support.topologies import Cluster, Node, Sentinels, poll, slot_of

PREFIX = "load:"
KEYS, QUIET_KEYS = OwnedValues.KEYS, OwnedValues.QUIET_KEYS
# How long the servers take to notice a failure. Shorter times let a busy machine cause failovers of its own.
FAILURE_TIMEOUT_MS = 2000
# The target is 2 s, and the report has the figure. A test must also pass on a busy machine.
RESUME_SECONDS = 20


class Traffic(Load):
    """rate, timeout: for a short run."""

    def __init__(self, url: str, settings: Settings, *, rate: int = 300, timeout: float = 1.5) -> None:
        super().__init__(settings.seed)
        self._url, self._rate = url, 2000 if settings.is_long else rate
        self.staleness, timeout = (2.0, 0.25) if settings.is_long else (1.5, timeout)
        self._options = {"prefix": PREFIX, "decode": "plain", "staleness": self.staleness, "timeout": timeout}

    @contextlib.contextmanager
    def running(self) -> Iterator["Traffic"]:
        with self:
            for name, workers in (("threads", OwnedValues.THREADS), ("tasks", OwnedValues.TASKS), ("reader", 1)):
                settings = {"workers": workers, "rate": self._rate, "is_async": name == "tasks"}
                self.add(name, "values:OwnedValues", self._url, **settings, **self._options)
            self.write(KEYS)
            self.start()
            self.wait_for_calls(len(KEYS), "the first calls")
            yield self

    def connect(self, **options: object) -> Cache:
        return Cache.connect(self._url, **self._options | options)

    def write(self, keys: Iterable[str]) -> dict[str, tuple[str, int]]:
        """Overwrites these keys from a new client, and returns their values."""
        log, values = Log(self.folder, "scenario"), {}
        with log.file, self.connect(timeout=TIMEOUT_SECONDS, connect_timeout=60, near=None) as cache:
            for key in keys:
                with next_value(log, key) as values[key]:
                    cache.put(key, values[key])
        return values

    def outlast_staleness(self) -> None:
        """Overwrites the quiet keys, and lets the load run until an old value of one would be too stale."""
        self.write(QUIET_KEYS)
        time.sleep(self.staleness)
        self.wait_for_calls(len(QUIET_KEYS), "reads of the quiet keys", lambda call: call.key in QUIET_KEYS)

    def judge(self, affected: frozenset[str] = frozenset()) -> tuple[Oracle, Report]:
        """Ends the load. Only calls for the affected keys may have raised or missed."""
        self.ask("finish")
        self.ask("close")
        self.history.update()
        oracle = Oracle(self.history.calls, self.staleness)
        report = Report(self, oracle)
        failures = [call for call in oracle.calls if call.failed and call.key not in affected]
        report.expect(not failures, f"{len(failures)} calls to healthy shards raised or missed: {failures[:3]}")
        if others := [call for call in oracle.calls if affected.isdisjoint((call.key, *call.batch))]:
            report.figures["slowest healthy call"] = f"{1000 * max(call.ended - call.began for call in others):.1f} ms"
        return oracle, report


def _keys_of(node: Node) -> frozenset[str]:
    ranges = [slots[:2] for slots in node.ask("CLUSTER", "SLOTS") if slots[2][2].decode() == node.id]
    return frozenset(key for key in KEYS if any(first <= slot_of(PREFIX + key) <= last for first, last in ranges))


def resharding(settings: Settings) -> Report:
    """Moves every used slot of the first primary: half to another primary, and half to a new, empty node."""
    steps = 8 if settings.is_long else 4
    with Cluster() as cluster:
        source, targets = cluster.primaries[0], (cluster.primaries[1], cluster.add_primary())
        moving = _keys_of(source)
        with Traffic(cluster.url, settings, rate=500, timeout=TIMEOUT_SECONDS).running() as load:

            def migrate(slots: list[int], target: Node) -> None:
                asked = source.errors("ASK")
                load.note("migration")
                cluster.start_migration(slots, source, target)
                poll(lambda: source.errors("ASK") >= asked + 10, "ASK redirects")
                load.write(QUIET_KEYS)
                cluster.finish_migration(slots, source, target)
                load.wait_for_calls(20, "calls for the moved keys", lambda call: call.key in moving)

            # All names on the server, so that the clients' metadata key migrates too.
            slots = sorted({source.ask("CLUSTER", "KEYSLOT", name) for name in source.ask("KEYS", "*")})
            for step in range(steps):
                migrate(slots[step::steps], targets[step % 2])
            load.outlast_staleness()
            assert all(source.ask("CLUSTER", "COUNTKEYSINSLOT", slot) == 0 for slot in slots)
            _, report = load.judge()
        redirects = {code: sum(node.errors(code) for node in cluster.nodes) for code in ("ASK", "MOVED")}
        report.figures["redirects"] = redirects
        report.expect(all(redirects.values()), "the clients did not get both kinds of redirect")
        return report


def cluster_failover(fault: str, settings: Settings, *, full_coverage: bool = False) -> Report:
    """fault: "kill", "freeze" (SIGSTOP, then SIGCONT after the failover) or "planned" (CLUSTER FAILOVER)."""
    coverage = f"cluster-require-full-coverage {'yes' if full_coverage else 'no'}"
    with Cluster(coverage, has_replica=True, node_timeout_ms=FAILURE_TIMEOUT_MS) as cluster:
        old, new = cluster.primaries[0], cluster.replica
        # With full coverage, every node refuses calls until the failover is over.
        affected = frozenset(KEYS) if full_coverage else _keys_of(old)

        def routes_to_new(node: Node) -> bool:
            owners = {primary[2].decode() for _, _, primary, *_ in node.ask("CLUSTER", "SLOTS")}
            return new.id in owners and old.id not in owners and b"cluster_state:ok" in node.ask("CLUSTER", "INFO")

        with Traffic(cluster.url, settings).running() as load:
            with _failover(load, new, affected):
                if fault == "planned":
                    new.ask("CLUSTER", "FAILOVER")
                else:
                    _fail(load, old, new, old.kill if fault == "kill" else old.stop)
                promoted = _promotion(load, new)
                poll(lambda: all(map(routes_to_new, cluster.primaries[1:])), "the new slot map")
                load.write(QUIET_KEYS)
            if fault == "freeze":
                # Until it learns of the failover, it considers itself a primary.
                old.resume()
                poll(lambda: not old.is_primary(), "the old primary's demotion")
                load.wait_for_calls(50, "calls after the demotion")
            return _judge_failover(load, affected, promoted)


def sentinel_failover(fault: str, settings: Settings) -> Report:
    """fault: "kill" or "planned" (SENTINEL FAILOVER)."""
    with Sentinels(down_after_ms=FAILURE_TIMEOUT_MS) as group, Traffic(group.url, settings).running() as load:
        old, new, affected = group.primary, group.replica, frozenset(KEYS)

        def names_new(sentinel: Node) -> bool:
            return int(sentinel.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", group.SERVICE)[1]) == new.port

        def have_switched() -> bool:
            switched = [name for name in load.processes if new.address in load.ask("primary", name)[0]]
            for name in switched:
                load.ask("resume_writes", name)
            return len(switched) == len(load.processes)

        with _failover(load, new, affected):
            if fault == "kill":
                _fail(load, old, new, old.kill)
            else:
                # The old primary accepts writes for seconds after the promotion, and those are lost. So each client
                # writes again only when it has switched, which it must do without an error to prompt it.
                load.ask("pause_writes")
                old.wait_for(new)
                group.sentinels[0].ask("SENTINEL", "FAILOVER", group.SERVICE)
            promoted = _promotion(load, new)
            poll(lambda: any(map(names_new, group.sentinels)), "a Sentinel to name the new primary")
            load.write(QUIET_KEYS)
            poll(have_switched, "the clients to switch")
        return _judge_failover(load, affected, promoted)


def _fail(load: Load, old: Node, new: Node, fault: Callable[[], None]) -> None:
    """Fails the primary at a moment when its replica has every acknowledged write."""
    load.ask("pause_writes")
    old.wait_for(new)
    fault()
    load.note("the failure")
    load.ask("resume_writes")


def _promotion(load: Load, replica: Node) -> float:
    """Waits for the promotion and returns its time."""
    poll(replica.is_primary, "the promotion")
    load.note("the promotion")
    return time.monotonic()


def _works(affected: frozenset[str], call: Call) -> bool:
    """Whether the call shows that its client uses the new primary. A writer's hit may come from its near cache."""
    return call.key in affected and not call.failed and (call.copies > 0 or call.client == "reader")


@contextlib.contextmanager
def _failover(load: Traffic, new: Node, affected: frozenset[str]) -> Iterator[None]:
    """Waits, after the block, until every client uses the new primary and receives its invalidations.

    The block overwrites the quiet keys as soon as it can, so a client that still trusts the old primary is stale.
    """
    # Entries of this near cache never expire here, so only an invalidation can replace them.
    with load.connect(staleness=3600, near_adaptive=False) as patient:

        def check_invalidation() -> None:
            patient.get_many(QUIET_KEYS)
            values = load.write(QUIET_KEYS)
            poll(
                lambda: all(patient.get(key)[0] == values[key] for key in values), "invalidations from the new primary"
            )

        patient.get_many(QUIET_KEYS)
        yield
        load.wait_for_calls(10, "calls to the new primary", partial(_works, affected))
        load.outlast_staleness()
        poll(lambda: new.listeners() == len(load.processes) + 1, "each near cache to listen to the new primary")
        for _ in range(2):
            check_invalidation()


def _judge_failover(load: Traffic, affected: frozenset[str], promoted: float) -> Report:
    oracle, report = load.judge(affected)

    def resumed_after(client: str) -> float:
        """The seconds from the promotion until its calls to the new primary worked for good."""
        own = [call for call in oracle.calls if call.client == client and call.key in affected]
        since = max([promoted, *(call.began for call in own if call.failed)])
        ends = [call.ended for call in own if call.began >= since and _works(affected, call)]
        return round(min(ends, default=float("inf")) - promoted, 3)

    resumed = report.figures["seconds until resumed"] = {client: resumed_after(client) for client in load.processes}
    report.expect(max(resumed.values()) < RESUME_SECONDS, "a client resumed too late")
    return report


SCENARIOS = {
    "resharding": resharding,
    **{f"cluster-{fault}": partial(cluster_failover, fault) for fault in ("kill", "freeze", "planned")},
    "cluster-kill-full-coverage": partial(cluster_failover, "kill", full_coverage=True),
    **{f"sentinel-{fault}": partial(sentinel_failover, fault) for fault in ("kill", "planned")},
}
