"""Reshardings and failovers under load. Each scenario starts its own servers and returns what it measured.

The tests assert orderings and generous bounds on these results. `python -m deployment` prints them.
"""

import time
from dataclasses import dataclass, field

from deployment.load import CLIENTS, KEYS, PREFIX, QUIET_KEYS, Load
from deployment.oracle import Call, Oracle
from topologies import Cluster, Sentinels, poll, slot_of

# How long the servers take to notice a failure. Shorter times let a busy machine cause failovers of its own.
FAILURE_TIMEOUT_MS = 2000


@dataclass
class Result:
    calls: int
    wrong_answers: list[Call]
    worst_staleness: float
    # Errors and misses. In a failover: of calls that needed the failed primary, and of all other calls.
    expected_failures: list[Call]
    other_failures: list[Call]
    # The slowest call that did not need the failed primary, or 0 if there is none.
    worst_other_latency: float
    # The seconds from the promotion until each client's calls to the new primary worked for good.
    resumed_after: dict[str, float] = field(default_factory=dict)
    # How many redirects the servers sent.
    redirects: dict[str, int] = field(default_factory=dict)


def _judge(calls, affected=frozenset(), **figures):
    oracle = Oracle(calls)
    return Result(
        calls=len(calls),
        wrong_answers=oracle.wrong_answers(),
        worst_staleness=oracle.worst_staleness(),
        expected_failures=[call for call in calls if call.failed and call.key in affected],
        other_failures=[call for call in calls if call.failed and call.key not in affected],
        worst_other_latency=max([0.0, *(call.ended - call.began for call in calls if _avoids(call, affected))]),
        **figures,
    )


def _avoids(call, affected):
    return affected.isdisjoint((call.key, *call.batch))


def _keys_of(cluster, node):
    return frozenset(key for key in KEYS if cluster.owner(slot_of(PREFIX + key)) is node)


def _outlast_staleness(load):
    """Overwrites the quiet keys, and lets the load run until an old value of one would be too stale."""
    load.write_quiet_keys()
    time.sleep(load.options["staleness"])
    load.wait_for_calls(len(QUIET_KEYS), lambda call: call.key in QUIET_KEYS)


def resharding(*, steps=8, **options):
    """Moves every used slot of the first primary: half to another primary, and half to a new, empty node."""
    with Cluster() as cluster:
        source, targets = cluster.primaries[0], (cluster.primaries[1], cluster.add_primary())
        moving = _keys_of(cluster, source)
        with Load(cluster.url, **options) as load:
            # All names on the server, so that the clients' metadata key migrates too.
            slots = sorted({source.ask("CLUSTER", "KEYSLOT", name) for name in source.ask("KEYS", "*")})
            for step in range(steps):
                _migrate(cluster, load, slots[step::steps], source, targets[step % 2], moving)
            _outlast_staleness(load)
            assert all(source.ask("CLUSTER", "COUNTKEYSINSLOT", slot) == 0 for slot in slots)
            redirects = {code: sum(node.errors(code) for node in cluster.nodes) for code in ("ASK", "MOVED")}
            return _judge(load.calls(), redirects=redirects)


def _migrate(cluster, load, slots, source, target, moving):
    asked = source.errors("ASK")
    cluster.start_migration(slots, source, target)
    poll(lambda: source.errors("ASK") >= asked + 10, "ASK redirects")
    load.write_quiet_keys()
    cluster.finish_migration(slots, source, target)
    load.wait_for_calls(20, lambda call: call.key in moving)


def cluster_failover(fault, *, full_coverage=False, **options):
    """fault: "kill", "freeze" (SIGSTOP, then SIGCONT after the failover) or "planned" (CLUSTER FAILOVER)."""
    coverage = f"cluster-require-full-coverage {'yes' if full_coverage else 'no'}"
    with Cluster(coverage, has_replica=True, node_timeout_ms=FAILURE_TIMEOUT_MS) as cluster:
        old, new = cluster.primaries[0], cluster.replica
        affected = _keys_of(cluster, old)

        def fail_over(load):
            if fault == "planned":
                new.ask("CLUSTER", "FAILOVER")
            else:
                _fail(load, old, new, old.kill if fault == "kill" else old.stop)
            promoted = _promotion(new)
            poll(lambda: all(_routes_to(node, new, old) for node in cluster.primaries[1:]), "the new slot map")
            load.write_quiet_keys()
            return promoted

        def thaw(load):
            # Until it learns of the failover, it considers itself a primary.
            old.go_on()
            poll(lambda: not old.is_primary(), "the old primary's demotion")
            load.wait_for_calls(50)

        return _failover(cluster.url, new, affected, fail_over, thaw if fault == "freeze" else None, options)


def _routes_to(node, new, old):
    owners = {primary[2].decode() for _, _, primary, *_ in node.ask("CLUSTER", "SLOTS")}
    return new.id in owners and old.id not in owners and b"cluster_state:ok" in node.ask("CLUSTER", "INFO")


def sentinel_failover(fault, **options):
    """fault: "kill" or "planned" (SENTINEL FAILOVER)."""
    with Sentinels(down_after_ms=FAILURE_TIMEOUT_MS) as sentinels:
        old, new = sentinels.primary, sentinels.replica

        def is_announced():
            ports = [
                one.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", sentinels.SERVICE)[1] for one in sentinels.sentinels
            ]
            return str(new.port).encode() in ports

        def write_when_announced(load):
            poll(is_announced, "a Sentinel to name the new primary")
            load.write_quiet_keys()

        def kill(load):
            _fail(load, old, new, old.kill)
            promoted = _promotion(new)
            write_when_announced(load)
            return promoted

        def planned(load):
            # The old primary accepts writes for seconds after the promotion, and those are lost. So each client
            # writes again only when it has switched, which it must do without an error to prompt it.
            load.pause_writes()
            old.wait_for(new)
            sentinels.sentinels[0].ask("SENTINEL", "FAILOVER", sentinels.SERVICE)
            promoted = _promotion(new)
            write_when_announced(load)

            def have_switched():
                switched = [name for name, cache in load.caches.items() if new.address in cache.servers()[0].address]
                for name in switched:
                    load.resume_writes(name)
                return len(switched) == len(load.caches)

            poll(have_switched, "the clients to switch")
            return promoted

        return _failover(sentinels.url, new, frozenset(KEYS), kill if fault == "kill" else planned, None, options)


def _fail(load, old, new, fault):
    """Fails the primary at a moment when its replica has every acknowledged write."""
    load.pause_writes()
    old.wait_for(new)
    fault()
    load.resume_writes()


def _promotion(replica):
    """Waits for the promotion and returns its time."""
    poll(replica.is_primary, "the promotion")
    return time.monotonic()


def _failover(url, new, affected, fail_over, afterwards, options):
    """`fail_over` returns the time of the promotion. It overwrites the quiet keys as soon as a new client can, which
    makes the answers of a client that still trusts the old primary stale.
    """
    # Entries of the `patient` near cache never expire here, so only an invalidation can replace them.
    with Load(url, **options) as load, load.connect(staleness=3600) as patient:
        patient.get_many(QUIET_KEYS)
        promoted = fail_over(load)

        def works(call):
            return call.key in affected and not call.failed and (call.is_write or call.client == "reader")

        load.wait_for_calls(10, works, "calls to the new primary")
        _outlast_staleness(load)
        poll(lambda: new.listeners() == len(CLIENTS) + 1, "each near cache to listen to the new primary")
        for _ in range(2):
            _check_invalidation(load, patient)
        if afterwards:
            afterwards(load)
        calls = load.calls()

    oracle = Oracle(calls)

    def resumed(client):
        own = [call for call in calls if call.client == client and call.key in affected]
        since = max([promoted, *(call.began for call in own if call.failed and not oracle.follows_failed_write(call))])
        return min(call.ended for call in own if call.began >= since and works(call)) - promoted

    return _judge(calls, affected, resumed_after={client: resumed(client) for client in CLIENTS})


def _check_invalidation(load, cache):
    cache.get_many(QUIET_KEYS)
    load.write_quiet_keys()
    latest = {call.key: call.value for call in load.recorders["setup"].calls}
    poll(lambda: all(cache.get(key)[0] == latest[key] for key in QUIET_KEYS), "invalidations from the new primary")
