"""Writes overflow records, a stand-in's hints and the members of `local://`, for `record.py` and for their tests."""

import json
import uuid

from distributed_consistent_cache import Cache, _local
from support.helpers import wait_until

from . import server_dump

STAND_IN_KEYS = [f"row:{number}" for number in range(12)]


def write_overflow_record():
    """Return the overflow record of the key "deleted", whose remove exceeds the budget of tombstones."""
    with server_dump.running(1) as (server,):
        server.ask("CONFIG", "SET", "maxmemory", "8mb")
        with Cache.connect(server.url, timeout=10) as cache:

            def remove_beyond_the_budget():
                cache.remove_many(["x" * 60_000 + str(number) for number in range(20)])
                server.ask("DEL", "dcc:deleted", *server.ask("KEYS", "dcc:dcc:gone:*"))
                cache.remove("deleted")
                return server.ask("KEYS", "dcc:dcc:gone:o*")

            wait_until(remove_beyond_the_budget)

        (name,) = server.ask("KEYS", "dcc:dcc:gone:o*")
        return {"name": name.decode(), "record": server.ask("GET", name).hex()}


def write_on_a_stand_in():
    """Return the dumps of a server that has missed puts and removes, and of its stand-in."""
    with server_dump.running(2) as started, server_dump.connect(started, replicas=1) as cache:
        assert cache.sync().converged
        cache.put_many(dict.fromkeys(STAND_IN_KEYS, "old"), 1)
        outdated = server_dump.dump(started[0])
        started[0].kill()

        for key in STAND_IN_KEYS[::2]:
            cache.put(key, "new", 2)
        for key in STAND_IN_KEYS[1::2]:
            cache.remove(key, 2)
        return [outdated, server_dump.dump(started[1])]


def write_local_members():
    """Return the files that describe a `local://` cache after a resize."""
    # A local cache outlives its last client, so a second call under one name would resize the same cache again.
    cache_name = f"members-{uuid.uuid4().hex[:8]}"
    with Cache.from_url(f"local://{cache_name}?nodes=2&replicas=2", timeout=10) as cache:
        cache.add_node("32MiB")
        cache.remove_node(1)
        folder = _local.folder_of(cache_name)
        return {name: json.loads((folder / name).read_bytes()) for name in ("layout", "members")}
