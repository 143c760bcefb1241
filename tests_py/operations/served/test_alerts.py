"""With many caches in one real Prometheus, each alert fires once for its fault, and no other alert fires."""

import random
import time
import uuid
from collections import Counter

import pytest

from distributed_consistent_cache import Cache
from faults.proxy import Proxy
from operations.served.prometheus import Prometheus
from operations.served.sites import KINDS, VALUE, Site, Sites, fill, read_through
from support.outside import needs

pytestmark = [pytest.mark.slow, pytest.mark.timing(alone=True), needs("prometheus"), needs("server")]

# The longest range and the longest `for` together, after shortening.
SETTLED_SECONDS = 40
# The age at which an unreplicated write raises its alert: a minute, the shortened `for`, and a margin.
UNREPLICATED_SECONDS = 80


def fired(prometheus, sites):
    """The alerts that have ever fired for each site, with repeats. A site is its own job."""
    jobs_by_cache = {
        labels["cache"]: labels["job"] for labels, _ in prometheus.rows("max_over_time(instance:dcc_cache:info[1h])")
    }
    alerts = {job: Counter() for job in sites}
    for labels, _ in prometheus.rows('max_over_time(ALERTS{alertstate="firing"}[1h])'):
        job = labels.get("job") or jobs_by_cache[labels["cache"]]
        alerts[job.removesuffix(" again")][labels["alertname"]] += 1

    errors = [rule["lastError"] for rule in prometheus.ask("rules")["groups"][0]["rules"] if rule.get("lastError")]
    assert not errors
    return {job: sorted(names.elements()) for job, names in alerts.items()}


def ports(sites):
    return {job: site.ports for job, site in sites.items()}


def read_mostly_hot_keys(worker):
    """One get in ten is for a new key, which evicts another."""
    for _ in range(9):
        read_through(worker, f"hot {random.randrange(40)}")
    read_through(worker, uuid.uuid4().hex)


def read_too_many_keys(worker):
    for _ in range(2):
        read_through(worker, f"key {random.randrange(800)}")


def test_healthy_full_caches_raise_no_alert(tmp_path):
    with Sites() as stack:
        sites = {kind: stack.of_kind(kind) for kind in KINDS}
        for site in sites.values():
            fill(site)
            stack.repeat(site, read_mostly_hot_keys, pause=0.25)

        with Prometheus(tmp_path, ports(sites)) as prometheus:
            # A worker that exits is no fault.
            sites["fleet"].pages[0].close()
            sites["in-process"].pages[0].close()
            time.sleep(SETTLED_SECONDS)

            assert fired(prometheus, sites) == {kind: [] for kind in KINDS}
            assert len(prometheus.rows("sum by (job) (increase(dcc_evictions_total[20s])) > 0")) == len(KINDS)


def test_each_kind_of_cache_that_is_too_small_raises_one_alert(tmp_path):
    with Sites() as stack:
        sites = {kind: stack.of_kind(kind) for kind in KINDS}
        for site in sites.values():
            fill(site)
            stack.repeat(site, read_too_many_keys, pause=0.25)
        # In-process nodes know a key as evicted only if they have held it.
        for worker in sites["in-process"].workers:
            worker.put_many({f"key {number}": VALUE for number in range(800)})

        with Prometheus(tmp_path, ports(sites)) as prometheus:
            time.sleep(SETTLED_SECONDS)
            assert fired(prometheus, sites) == {kind: ["CacheIsTooSmall"] for kind in KINDS}


def unequal_fleet(stack):
    """One server has room for few of its replicas."""
    large = [stack.server("--maxmemory", "100mb") for _ in range(2)]
    site = stack.on_servers([*large, stack.server("--maxmemory", "3mb")])
    site.workers[0].put_many({f"key {number}": VALUE for number in range(400)})
    return site


def slow_server(stack):
    proxy = stack.enter_context(Proxy(stack.server().socket, latency=0.03))
    site = stack.on_url(f"redis://127.0.0.1:{proxy.port}", near=None)
    for worker in site.workers:
        stack.repeat(Site([worker], [], []), lambda worker: worker.get("key"), pause=0)
    return site


def without_gossip(stack):
    """A write has reached one replica. Its age counts from now, whatever its timestamp."""
    cache = stack.enter_context(Cache(3, 2, write_quorum="one", gossip_interval=None))
    cache.put("key", 1, 1)
    return Site([cache], [cache.serve()], [])


def test_each_fault_raises_its_alerts_once(tmp_path):
    began = time.monotonic()
    with Sites() as stack:
        sites = {
            "no gossip": without_gossip(stack),
            "dead member": stack.of_kind("fleet"),
            "dead server": stack.of_kind("server", timeout=0.25),
            "dead shard": stack.of_kind("cluster"),
            "dead node": stack.of_kind("in-process"),
            "blocked repair": stack.of_kind("fleet"),
            "unequal servers": unequal_fleet(stack),
            "slow server": slow_server(stack),
            "no eviction": stack.on_servers([stack.server("--maxmemory-policy", "noeviction")]),
            "one zone": stack.on_servers([stack.server(), stack.server()], zones="aa"),
            "no metrics": stack.of_kind("server"),
        }
        # Another job with another prefix uses the same servers.
        other = stack.on_servers(sites["dead member"].servers, zones="abc", prefix="other:", workers=1)

        for job in ("dead member", "dead server", "dead node", "blocked repair"):
            sites[job].workers[0].put_many({f"key {number}": number for number in range(200)})
            stack.repeat(sites[job], lambda worker: worker.delete(f"key {random.randrange(20)}"), pause=0.5)

        with Prometheus(tmp_path, ports(sites) | {"dead member again": other.ports}) as prometheus:
            time.sleep(3)
            for job in ("dead member", "dead server", "dead shard", "blocked repair"):
                sites[job].servers[0].kill()
            sites["blocked repair"].servers[1].kill()
            sites["blocked repair"].servers[1].start()
            sites["dead node"].workers[0].fail_node(1)
            for page in sites["no metrics"].pages:
                page.close()
            time.sleep(max(SETTLED_SECONDS, began + UNREPLICATED_SECONDS - time.monotonic()))

            assert fired(prometheus, sites) == {
                "dead member": ["CacheNodeDown"],
                "dead server": [
                    "CacheCallsUnanswered",
                    "CacheHasNoLiveNode",
                    "CacheInvalidationsArePending",
                    "CacheNodeDown",
                ],
                "dead shard": ["CacheNodeDown"],
                "dead node": ["CacheNodeDown"],
                "blocked repair": ["CacheNodeDown", "CacheServerIsNotWhole"],
                "unequal servers": ["CacheLacksCopies"],
                "slow server": ["CacheGetsAreSlow"],
                "no eviction": ["CacheServerNeedsSetup"],
                "one zone": ["CacheCannotLoseAZone"],
                "no gossip": ["CacheDoesNotConverge"],
                "no metrics": ["CacheMetricsAreMissing"],
            }
            sites["dead server"].servers[0].start()
