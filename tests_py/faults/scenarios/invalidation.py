"""The invalidation guarantee: computed results under faults that lose or delay invalidations.

A set-up is a context manager that starts its servers and gives their URL and a function `fault(number)`. That function
injects one fault and returns when the servers work again. `note(name)` records the time of a step.
"""

import contextlib
import random
import time
from functools import partial
from pathlib import Path

from faults.load import Load
from faults.oracle import STALENESS, Oracle
from faults.proxy import Proxy
from faults.report import Report
from faults.workloads.nested_rows import LEVELS
from faults.workloads.rows import KINDS, READ_RATES, WRITERS
from support.connecting import open_cache
from support.topologies import HOST, NEVER_MS, Cluster, Node, Sentinels, poll

WARM_UP_SECONDS = 1.5
# Long enough for each row to change and rest.
SECONDS_MIN = 12
# Between faults: long enough for an old row to pass the bound and be read.
CALM_SECONDS = (STALENESS + 0.5, STALENESS + 2)
# The end of a run, by which the cache must serve hits again.
FINAL_SECONDS = 2.0
# An idle machine gets about 50% or more. A cache that does not store gets none.
HIT_RATE_MIN = 0.25
# Results that nothing invalidates. A fault that loses nothing must leave 99% of them.
IDLE_RESULTS = [f"idle:{number}" for number in range(1000)]
OPTIONS = {"signing_key": "the key of the harness", "connect_timeout": 60}
# For a short run without stalls. With the default, a busy machine would add outages to those of the scenario.
SHORT_RUN_TIMEOUT_SECONDS = 1.5

# How much history a snapshot or a replica lacks.
LAG_SECONDS = 2.5
# The first is longer than the bound. All are longer than the clients' timeout.
STALL_SECONDS = (3.0, 0.6, 1.2)

FULL_BYTES = 8 << 20
FILLER_BYTES = 32 << 10
# In multiples of `maxmemory`. A small flood evicts some of the cache's keys, and a large one nearly all.
FLOOD_SIZES = (4, 4, 1)


def _server(*lines):
    defaults = ('save ""', "repl-diskless-sync-delay 0", "maxmemory 1gb", "maxmemory-policy allkeys-lru")
    return contextlib.closing(Node(*defaults, *lines))


@contextlib.contextmanager
def calm(note):
    """No fault and free memory."""
    with _server() as server:
        yield server.url, lambda number: None


@contextlib.contextmanager
def untracked(note):
    """No fault, but the server denies CLIENT TRACKING, so near copies are outdated for up to a second."""
    with _server() as server:
        server.ask("ACL", "SETUSER", "default", "-client|tracking")
        yield server.url, lambda number: None


@contextlib.contextmanager
def full(policy, note):
    """Another application keeps the server full, and at times floods it with keys that the policy prefers."""
    with _server(f"maxmemory {FULL_BYTES}", f"maxmemory-policy {policy}") as server:
        server.ask("SET", "filler", bytes(FILLER_BYTES), "EX", 1)
        payload = server.ask("DUMP", "filler")
        # RESTORE sets a key's rank for eviction: TTL in milliseconds, and frequency or idle time.
        is_lfu = policy.endswith("lfu")
        preferred = (86_400_000, payload, "REPLACE", *(("FREQ", 255) if is_lfu else ("IDLETIME", 0)))
        expendable = (8000, payload, "REPLACE", *(("FREQ", 0) if is_lfu else ("IDLETIME", 3600)))

        def write(keys, rank):
            for first in range(0, len(keys), 50):
                server.pipeline([("RESTORE", key, *rank) for key in keys[first : first + 50]])

        def flood(number):
            count = FLOOD_SIZES[number % len(FLOOD_SIZES)] * FULL_BYTES // FILLER_BYTES
            write([f"filler:{number}:{index}" for index in range(count)], preferred)
            # The server stays full, but the cache's new entries now displace the filler.
            write(server.ask("KEYS", "filler:*"), expendable)
            assert int(server.info("stats")["evicted_keys"]) > 0
            note("a flood")

        flood(0)
        yield server.url, flood


def _stall(server, seconds, note):
    server.stop()
    note("SIGSTOP")
    time.sleep(seconds)
    server.resume()
    note("SIGCONT")


@contextlib.contextmanager
def stalls(note):
    with _server() as server:
        yield server.url, lambda number: _stall(server, STALL_SECONDS[number % len(STALL_SECONDS)], note)


def _restart(server, down_seconds, note):
    server.kill()
    note("the kill")
    time.sleep(down_seconds)
    server.start()
    note("the restart")


@contextlib.contextmanager
def restarts(note):
    """The server is killed and loads its snapshot. Each snapshot is loaded twice, the second time much later."""
    with _server() as server:

        def restart(number):
            if number % 2 == 0:
                server.ask("SAVE")
                note("SAVE")
            time.sleep(LAG_SECONDS)
            _restart(server, 0.3, note)

        yield server.url, restart


def _failovers(primary, replica, promote, rejoin_lines, note, state="lagging"):
    """Returns a fault that replaces the primary. The two nodes swap roles each time.

    state: the primary is killed while its replica is "lagging" or "in-sync", or the failover is "planned".
    promote(node): makes it the primary. rejoin_lines(primary): configuration with which the killed node restarts.
    """

    def fail_over(number):
        if state != "lagging":
            assert number == 0
            primary.wait_for(replica)
            if state == "in-sync":
                primary.kill()
            promote(replica)
            note("the promotion")
            return
        old, new = (replica, primary) if number % 2 else (primary, replica)
        if number:
            Path(new.folder.name, "dump.rdb").unlink(missing_ok=True)
            new.lines = [line for line in new.lines if not line.startswith("replicaof")] + rejoin_lines(old)
            new.start()
            old.wait_for(new)
        # The replica stays connected, but applies and acknowledges no more writes.
        new.ask("CLIENT", "PAUSE", NEVER_MS, "WRITE")
        note("the start of the lag")
        time.sleep(LAG_SECONDS)
        poll(lambda: _offset(old) > _offset(new), "a write that the replica lacks")
        written = _offset(old)
        old.kill()
        note("the kill")
        # This discards the writes that it has received but not applied.
        new.pipeline([("CLIENT", "KILL", "TYPE", "master"), ("CLIENT", "UNPAUSE")])
        promote(new)
        note("the promotion")
        assert int(new.info("replication")["second_repl_offset"]) < written, "the failover lost no write"

    return fail_over


def _offset(node):
    return int(node.info("replication")["master_repl_offset"])


def _replica_of(primary):
    return [f"replicaof {HOST} {primary.port}"]


@contextlib.contextmanager
def proxy_failover(note):
    """A managed primary: one address, which moves to the replica."""
    with _server() as primary, _server(*_replica_of(primary)) as replica, Proxy(primary.port) as proxy:
        primary.wait_for(replica)

        def promote(node):
            node.ask("REPLICAOF", "NO", "ONE")
            proxy.target = node.port

        yield f"redis://{HOST}:{proxy.port}", _failovers(primary, replica, promote, _replica_of, note)


@contextlib.contextmanager
def sentinel_failover(state, note):
    with Sentinels() as group:
        leader = group.sentinels[0]

        def is_started():
            # It refuses until it has fresh information about the replica.
            with contextlib.suppress(RuntimeError):
                return leader.ask("SENTINEL", "FAILOVER", group.SERVICE)
            return False

        def promote(node):
            def names_it(sentinel):
                return int(sentinel.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", group.SERVICE)[1]) == node.port

            poll(is_started, "the failover to start")
            poll(lambda: all(map(names_it, group.sentinels)), "the Sentinels to name the new primary")

        yield group.url, _failovers(group.primary, group.replica, promote, _replica_of, note, state)


@contextlib.contextmanager
def cluster_failover(state, note):
    """One of three shards fails over."""
    with Cluster(has_replica=True) as cluster:

        def promote(node):
            node.ask("CLUSTER", "FAILOVER", *([] if state == "planned" else ["TAKEOVER"]))
            poll(lambda: cluster.owner(0) is node, "the new slot map")

        def rejoin_lines(primary):
            # It learns its new role from the other nodes.
            return [f"cluster-node-timeout {NEVER_MS}"]

        yield cluster.url, _failovers(cluster.primaries[0], cluster.replica, promote, rejoin_lines, note, state)


@contextlib.contextmanager
def fleet(note):
    """Three servers with two replicas of each entry. One at a time is paused, or killed and restarted empty."""
    with _server() as first, _server() as second, _server() as third:
        members = (first, second, third)

        def fault(number):
            member = members[number % len(members)]
            if number % 2:
                _restart(member, 1.0, note)
            else:
                _stall(member, STALL_SECONDS[number // 2 % len(STALL_SECONDS)], note)

        yield " ".join(member.url for member in members), fault


def run(set_up, faults, settings, *, life=None, keeps_results=False, is_nested=False, **options):
    """faults: their number in a short run. life: of the writers. keeps_results: the cache must stay warm.

    options: of every client, such as another workload.
    """
    chance, workload = random.Random(settings.seed), "plain_rows:PlainRows" if settings.is_plain else "rows:Rows"
    readers = {"threads": False, "tasks": not settings.is_plain}
    if is_nested and not settings.is_plain:
        workload, readers = "nested_rows:NestedRows", dict(zip(LEVELS, (False, True, False), strict=True))
    if not (settings.is_long or settings.is_plain or set_up in (stalls, fleet) or "workload" in options):
        options["timeout"] = SHORT_RUN_TIMEOUT_SECONDS

    with Load(settings.seed) as load, set_up(load.note) as (url, fault):
        add = partial(load.add, url=url, **{"workload": workload} | OPTIONS | options)
        with open_cache(url, **OPTIONS) as cache:
            cache.get_or_compute_many(IDLE_RESULTS, dict.fromkeys, ttl=3600)
        for name in WRITERS:
            add(name, workers=1, rate=20, life=None if settings.is_plain else life)
        # A worker skips turns while it computes, so the readers aim higher.
        for name, is_async in readers.items():
            add(name, workers=64, rate=1.5 * sum(READ_RATES), is_async=is_async)
        load.start()
        earliest_end = time.monotonic() + SECONDS_MIN
        for number in range(20 if settings.is_long and set_up not in ONCE else faults):
            time.sleep(chance.uniform(*CALM_SECONDS) if number else WARM_UP_SECONDS)
            fault(number)
        time.sleep(max(STALENESS + FINAL_SECONDS, earliest_end - time.monotonic()))
        ended = time.monotonic()
        load.history.update()
        load.ask("ping")
        report = _judge(load, ended, writers_exit=life == "exiting")
        with open_cache(url, **OPTIONS) as cache:
            kept = report.figures["idle results kept"] = len(cache.get_many(IDLE_RESULTS)) / len(IDLE_RESULTS)
        report.expect(kept >= 0.99 or not keeps_results, "the fault has emptied the cache")
        return report


def _is_stored_value(read, calls):
    """Whether a read has found what a writer had put, and not a computed result."""
    writes = (call for call in calls if call.action != "read" and (call.key, call.rank) == (read.key, read.rank))
    return read.key.startswith("put:") and any(write.began <= read.computed_at <= write.ended for write in writes)


def _judge(load, ended, writers_exit):
    def hit_rate(reads):
        return round(sum(read.is_hit for read in reads) / max(1, len(reads)), 2)

    oracle = Oracle(load.history.calls)
    # As on plain Redis, a stored value comes back with old data if the process that overwrote it has ended.
    stale = [of.subject for of in oracle.violations() if writers_exit and of.rule == "stale"]
    stored = [read for read in stale if _is_stored_value(read, oracle.calls)]
    report = Report(load, Oracle([call for call in oracle.calls if call not in stored]))
    report.figures["old stored values read"] = len(stored)
    rates = {kind: hit_rate([read for read in oracle.reads if read.key.startswith(f"{kind}:")]) for kind in KINDS}
    final_rate = hit_rate([read for read in oracle.reads if read.began > ended - FINAL_SECONDS])
    report.figures["hit rate"] = f"{min(rates.values())} to {max(rates.values())} by kind, {final_rate} at the end"
    errors = [read for read in oracle.reads if read.error]
    report.expect(not errors, f"a read should only miss, but these raised: {errors[:3]}")
    report.expect(min(rates.values()) > HIT_RATE_MIN, f"too few hits: {rates}")
    # One pause of a busy machine can take most of this short window.
    report.expect(final_rate > 0, "no hit at the end")
    invalidated = {call.key.partition(":")[0] for call in oracle.calls if call.copies}
    report.expect(invalidated == set(KINDS), f"only {invalidated} were used to invalidate")
    return report


POLICIES = ("allkeys-lru", "allkeys-lfu", "volatile-lru", "volatile-ttl")
# Set-ups with their number of faults.
LOSSY = {
    "restarts": (restarts, 2),
    "lagging-sentinel": (partial(sentinel_failover, "lagging"), 1),
    "lagging-cluster": (partial(cluster_failover, "lagging"), 2),
}
USUAL = {
    f"{state}-{kind}": (partial(set_up, state), 1)
    for state in ("in-sync", "planned")
    for kind, set_up in (("sentinel", sentinel_failover), ("cluster", cluster_failover))
}
ONCE = [set_up for set_up, _ in USUAL.values()]
SCENARIOS = {
    "calm": partial(run, calm, 3, keeps_results=True),
    **{f"full-{policy}": partial(run, partial(full, policy), 3) for policy in POLICIES},
    "stalls": partial(run, stalls, 2, keeps_results=True),
    "lagging-proxy": partial(run, proxy_failover, 2),
    "fleet-outages": partial(run, fleet, 2),
    **{name: partial(run, *set_up, keeps_results=name in USUAL) for name, set_up in (LOSSY | USUAL).items()},
    **{
        f"{name}-{life}": partial(run, *set_up, life=life)
        for name, set_up in (LOSSY | USUAL).items()
        for life in ("exiting", "aged")
    },
    "nested": partial(run, calm, 3, is_nested=True),
    "nested-untracked": partial(run, untracked, 3, is_nested=True),
    "nested-full": partial(run, partial(full, "allkeys-lru"), 3, is_nested=True),
    "nested-restarts": partial(run, restarts, 2, is_nested=True),
    "nested-cluster": partial(run, *LOSSY["lagging-cluster"], is_nested=True),
    "nested-fleet": partial(run, fleet, 2, is_nested=True),
}
