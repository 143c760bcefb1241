"""On a fleet that may evict, keys in use stay on all their replicas, and repairs keep the eviction order."""

import asyncio
import contextlib
import random
import subprocess
import sys

import pytest

from distributed_consistent_cache import AsyncCache
from support import outside
from support.connecting import open_cache
from support.helpers import wait_until

KEYS = [f"key:{number}" for number in range(60)]
HOUR = 3600
# No test runs this long, so a key with less idle time was used during the test.
RECENTLY = 600

SET_USAGE = """
for _, key in ipairs(redis.call('KEYS', ARGV[1])) do
  local keep_ms = math.max(redis.call('PTTL', key), 0)
  redis.call('RESTORE', key, keep_ms, redis.call('DUMP', key), 'REPLACE', ARGV[2], ARGV[3])
end
"""
GET_USAGE = """
local found = {}
for place, key in ipairs(redis.call('KEYS', ARGV[1])) do found[place] = redis.call('OBJECT', ARGV[2], key) end
return found
"""
# The entries and their generation keys, but not the fleet's metadata.
ENTRIES = "[^~]*"


class Fleet:
    def __init__(self, servers, stack):
        self.servers = servers
        self.urls = [server.url for server in servers]
        self._stack = stack

    def connect(self, **options):
        cache = self._stack.enter_context(open_cache(self.urls, **{"replicas": 2} | options))
        wait_until(lambda: cache.sync().converged and all(server.state == "live" for server in cache.servers()))
        return cache

    def ask(self, *command):
        return [server.ask(*command) for server in self.servers]

    def set_usage(self, pattern, usage, metric="IDLETIME"):
        self.ask("EVAL", SET_USAGE, 0, f"dcc:{pattern}", metric, usage)

    def usages(self, pattern, metric="IDLETIME"):
        """One number for each replica of each matching key."""
        return [usage for found in self.ask("EVAL", GET_USAGE, 0, f"dcc:{pattern}", metric) for usage in found]

    def stop_background_repair(self):
        """Takes the repair lease, because the scrub also restores replicas and, before Redis 7.2, touches keys."""
        self.ask("SET", "dcc:~repairs", "test")

    def skip_if_repair_counts_as_use(self):
        outside.require_no_touch(self.servers[0])

    def restart(self, number, cache):
        self.servers[number].kill()
        wait_until(lambda: any(server.state == "down" for server in cache.servers()))
        self.servers[number].start()

        # The background thread resyncs it. A `sync()` would race with that, for one or two repairs.
        self.ask("DEL", "dcc:~repairs")
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        self.stop_background_repair()


@pytest.fixture
def start_fleet(start_server):
    with contextlib.ExitStack() as stack:

        def start(*options):
            fleet = Fleet([start_server("--maxmemory", "32mb", *options) for _ in range(3)], stack)
            fleet.stop_background_repair()
            return fleet

        yield start


@pytest.fixture
def idle_fleet(start_fleet):
    """A fleet with `KEYS`, which were last used an hour ago."""
    fleet = start_fleet()
    with fleet.connect() as writer:
        writer.put_many(dict.fromkeys(KEYS, "value"))
    fleet.set_usage(ENTRIES, HOUR)
    return fleet


@pytest.mark.parametrize("near", [None, "1MB"])
@pytest.mark.parametrize("is_bulk", [False, True])
def test_read_refreshes_the_lru_order_on_every_replica(idle_fleet, near, is_bulk, connect):
    keys = [key for key in KEYS if key.startswith("key:1")]

    with connect(idle_fleet.urls, near=near) as cache:
        assert cache.get_many(keys) if is_bulk else list(map(cache.get, keys))
        wait_until(lambda: max(idle_fleet.usages("key:1*")) < RECENTLY)

    assert min(idle_fleet.usages("key:[^1]*")) > RECENTLY


def test_awaited_read_refreshes_the_lru_order_on_every_replica(idle_fleet, connect):
    async def read(cache):
        for key in KEYS:
            await cache.get(key)

    with connect(idle_fleet.urls) as cache:
        asyncio.run(read(AsyncCache(cache)))
        wait_until(lambda: max(idle_fleet.usages(ENTRIES)) < RECENTLY)


@pytest.mark.parametrize("uses_gevent", [False, pytest.param(True, marks=outside.needs("gevent"))])
def test_process_refreshes_the_lru_order_on_every_replica_before_it_exits(idle_fleet, uses_gevent):
    program = f"""
if {uses_gevent}:
    from gevent import monkey
    monkey.patch_all()
from distributed_consistent_cache import Cache
cache = Cache.connect({idle_fleet.urls}, timeout=20)
cache.get_many({KEYS})
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)

    wait_until(lambda: max(idle_fleet.usages(ENTRIES)) < RECENTLY)


def test_reads_reach_every_replica_if_touch_is_denied(idle_fleet, connect):
    idle_fleet.ask("ACL", "SETUSER", "default", "-touch")

    with connect(idle_fleet.urls) as cache:
        for digit in "12":
            cache.get_many(key for key in KEYS if key.startswith(f"key:{digit}"))
            wait_until(lambda digit=digit: max(idle_fleet.usages(f"key:{digit}*")) < RECENTLY)

        assert {server.state for server in cache.servers()} == {"live"}


@pytest.mark.slow
@pytest.mark.parametrize("near", [None, "1MB"])
def test_memoized_hits_keep_the_result_and_its_generation_keys_in_use(start_fleet, near):
    fleet = start_fleet()
    cache = fleet.connect(near=near)

    @cache.namespace("shop").memoize(ttl=HOUR, tags=["rows"])
    def row():
        return random.random()

    first = row()
    assert len(fleet.usages(ENTRIES)) >= 6

    # Setting the idle time invalidates the near cache, so only the later touches come from near hits.
    fleet.set_usage(ENTRIES, HOUR)
    wait_until(lambda: row() == first and max(fleet.usages(ENTRIES)) < RECENTLY)


@pytest.mark.slow
def test_near_cache_hits_refresh_the_lru_order_on_every_replica(start_fleet):
    fleet = start_fleet()
    cache = fleet.connect(near_adaptive=False, staleness=60)
    cache.put_many({"hot": 1, "unused": 1})

    wait_until(lambda: cache.get("hot")[0] == 1 and max(fleet.usages("hot")) + 3 <= min(fleet.usages("unused")))
    assert cache.stats().near.hits > 0


@pytest.mark.parametrize(
    "options", [("--maxmemory", "0"), ("--maxmemory", "1gb"), ("--maxmemory-policy", "noeviction")], ids=" ".join
)
def test_reads_send_no_touch_command_while_no_server_can_evict(start_fleet, options):
    fleet = start_fleet(*options)

    with fleet.connect(near=None) as cache:
        cache.put_many(dict.fromkeys(KEYS, "value"))
        fleet.set_usage(ENTRIES, HOUR)
        cache.get_many(KEYS)

    assert sum(seconds > RECENTLY for seconds in fleet.usages(ENTRIES)) == len(KEYS)


def test_key_in_use_gets_its_evicted_replica_back(idle_fleet, connect):
    with connect(idle_fleet.urls) as cache:
        addresses = {server.id: server.address for server in cache.servers()}
        second = idle_fleet.servers[idle_fleet.urls.index(addresses[cache.owners("key:0")[1]])]
        assert second.ask("DEL", "dcc:key:0") == 1

        cache.get("key:0")
        wait_until(lambda: second.ask("EXISTS", "dcc:key:0") == 1)


@pytest.mark.fault
@pytest.mark.parametrize(
    ("policy", "metric", "step"), [("allkeys-lru", "IDLETIME", HOUR), ("allkeys-lfu", "FREQ", 40)], ids=["lru", "lfu"]
)
def test_resync_preserves_eviction_rank_and_ttl_and_restores_no_removed_key(start_fleet, policy, metric, step):
    fleet = start_fleet("--maxmemory-policy", policy)
    fleet.skip_if_repair_counts_as_use()
    cache = fleet.connect()
    cache.put_many(dict.fromkeys(KEYS, "value"), ttl=HOUR)
    cache.remove("key:0")
    for digit in range(1, 6):
        fleet.set_usage(f"key:{digit}?", digit * step, metric)

    fleet.restart(0, cache)

    for digit in range(1, 6):
        assert [round(usage / step) for usage in fleet.usages(f"key:{digit}?", metric)] == [digit] * 20
    restarted = fleet.servers[0]
    assert all(RECENTLY < restarted.ask("TTL", key) < 2 * HOUR for key in restarted.ask("KEYS", "dcc:key:*"))
    assert sorted(cache.get_many(KEYS)) == sorted(KEYS[1:])


@pytest.mark.fault
@pytest.mark.parametrize("allows_restore", [True, False])
@pytest.mark.parametrize("change", ["resync", "resync into less memory", "remove", "add"])
def test_repair_of_a_full_fleet_keeps_the_recent_keys_and_their_rank(start_fleet, start_server, change, allows_restore):
    options = ("--maxmemory", "12mb", "--maxmemory-samples", "10")
    fleet = start_fleet(*options)
    cache = fleet.connect()
    writer = fleet.connect()
    value = random.randbytes(3900)
    for name, count, idle_seconds in [("old", 3500, 2 * HOUR), ("recent", 800, HOUR)]:
        for start in range(0, count, 20):
            writer.put_many({f"{name}:{number}": value for number in range(start, start + 20)})
        fleet.set_usage(f"{name}:*", idle_seconds)
    assert len(fleet.usages("old:*")) < 2 * 3500, "the servers are not full"

    # After a restart, a writer checks its latest writes. Before Redis 7.2, that would undo their simulated age.
    writer.close()

    if change == "add":
        fleet.servers.append(start_server(*options))
        fleet.stop_background_repair()
    if not allows_restore:
        fleet.ask("ACL", "SETUSER", "default", "-restore")
        fleet.servers[0].options += ("--user", "default", "on", "nopass", "~*", "&*", "+@all", "-restore")

    if change == "add":
        cache.add_server(fleet.servers[-1].url)
        assert cache.sync().converged
    elif change == "remove":
        leaving = fleet.servers.pop()
        cache.remove_server(next(server.id for server in cache.servers() if server.address == leaving.url))
        assert cache.sync().converged
    else:
        fleet.servers[0].options += () if change == "resync" else ("--maxmemory", "7mb")
        fleet.restart(0, cache)

    assert len(fleet.usages("recent:*")) >= 0.97 * 2 * 800
    assert fleet.ask("ACL", "LOG") == [[]] * len(fleet.servers)

    for start in range(0, 400, 20):
        cache.put_many({f"new:{number}": value for number in range(start, start + 20)})
    assert len(fleet.usages("recent:*")) >= 0.95 * 2 * 800
