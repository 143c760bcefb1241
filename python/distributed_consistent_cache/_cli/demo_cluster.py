"""The last part of the `demo` command: a Cluster of three shards loses a primary, and its replica takes over.

Invariant: no claim depends on the machine's speed. Each step waits for a condition, and durations are only reported.
"""

import logging
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from .. import CacheError
from .._base import text as _text
from .._core import Cache
from . import loopback

if sys.platform != "win32":
    from .._local import program

KILLED: Final = 1
# The servers' default is 15 s, and a failover takes at least this long.
NODE_TIMEOUT_MS: Final = 1000

OPTIONS: Final = {
    "cluster-node-timeout": str(NODE_TIMEOUT_MS),
    # By default, all shards stop serving while one has no primary.
    "cluster-require-full-coverage": "no",
    # On a busy machine, healthy nodes can miss the short timeout. That must not stop reads or start a failover.
    "cluster-allow-reads-when-down": "yes",
    "cluster-replica-no-failover": "yes",
    "cluster-replica-validity-factor": "0",
    # Keep the command line in `ps`, where it shows that these servers belong to the demo.
    "set-proc-title": "no",
}


def show(entries: Mapping[str, tuple[Any, int]], folder: Path, claim: Callable[[bool, str], None]) -> None:
    """Run this part of the demo with these entries. Every server that it starts is stopped before it returns."""
    if sys.platform == "win32":
        print("  Skipped: the demo starts no servers on Windows.")
        return
    server_program = program()
    if server_program is None:
        print("  Skipped: this needs valkey-server or redis-server on the PATH.")
        return

    # The demo reports the killed primary itself, so suppress the warning.
    logging.getLogger("distributed_consistent_cache").addHandler(logging.NullHandler())

    options = [word for name, value in OPTIONS.items() for word in (f"--{name}", value)]
    with (
        loopback.cluster(server_program, folder / "cluster", *options, with_replicas=True) as cluster,
        # Without a near cache, every read reaches a server. Other users can reach the ports, so nothing is unpickled.
        Cache.connect(cluster.primaries[0].url, near=None, decode="plain", timeout=10, connect_timeout=30) as cache,
    ):
        print(f"  3 primaries and 3 replicas on {loopback.HOST}. The cache is given one URL.")
        claim(loopback.eventually(lambda: _uses_primaries(cache, cluster.primaries)), "the cache found all 3 primaries")

        cache.put_many((key, *entry) for key, entry in entries.items())
        claim(cache.get_many(entries) == entries, "every module is in the Cluster now")
        _fail_over(cache, cluster, entries, claim)


def _fail_over(
    cache: Cache[Any],
    cluster: loopback.Cluster,
    entries: Mapping[str, tuple[Any, int]],
    claim: Callable[[bool, str], None],
) -> None:
    primary = cluster.primaries[KILLED]
    replica = cluster.replicas[KILLED]
    shard = next(server.id for server in cache.servers() if _is_at(server.address, primary))
    unaffected = {key: entry for key, entry in entries.items() if cache.explain(key).owners[0].node != shard}
    affected = [key for key in entries if key not in unaffected]

    # Replication is asynchronous: a failover loses the writes that the replica has not received.
    primary_offset = int(primary.info("master_repl_offset"))
    claim(
        loopback.eventually(lambda: int(replica.info("slave_repl_offset")) >= primary_offset),
        f"the replica of shard {KILLED} has caught up with its primary",
    )

    replica.command("CONFIG SET cluster-replica-no-failover no")
    primary.process.kill()
    primary.process.wait()
    killed_at = time.perf_counter()
    print(f"  The primary of shard {KILLED} is killed. It held {len(affected):,} modules.", flush=True)
    claim(
        cache.get_many(unaffected) == unaffected,
        f"the other shards keep answering: {len(unaffected):,} reads, all hits",
    )

    key = affected[0]
    update = ("written after the failover", entries[key][1] + 1)
    claim(loopback.eventually(lambda: _is_stored(cache, key, update)), f"writes to shard {KILLED} resume")
    print(
        f"  That took {_text.duration(time.perf_counter() - killed_at)},"
        f" with a cluster-node-timeout of {_text.duration(NODE_TIMEOUT_MS / 1000)}."
    )

    promoted = [replica if server is primary else server for server in cluster.primaries]
    claim(loopback.eventually(lambda: _uses_primaries(cache, promoted)), "the cache now uses the promoted replica")
    claim(cache.get_many(entries) == {**entries, key: update}, "every entry survived the failover")


def _is_at(address: str, server: loopback.Server) -> bool:
    return address.endswith(f"{loopback.HOST}:{server.port}")


def _uses_primaries(cache: Cache[Any], primaries: list[loopback.Server]) -> bool:
    """Return whether all these primaries are live servers of the cache."""
    live = [server.address for server in cache.servers() if server.state == "live"]
    return all(any(_is_at(address, primary) for address in live) for primary in primaries)


def _is_stored(cache: Cache[Any], key: str, entry: tuple[Any, int]) -> bool:
    """Write an entry and read it back. Returns False while its shard has no primary."""
    try:
        cache.put(key, *entry)
        return cache.get(key) == entry
    except CacheError:
        return False
