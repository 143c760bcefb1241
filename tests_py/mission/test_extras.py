"""Gossip, compression and monitoring.

In the process, nodes gossip with each other. Servers never contact each other: each client compares and repairs their
replicas in the background.
"""

import json
import urllib.request

from support.helpers import wait_until

from .deployments import ask, holders


def test_replica_that_lacks_a_write_gets_it_in_the_background(deployment):
    cache = deployment.open(nodes=2, replicas=2)

    if deployment.is_on_servers:
        cache.put("key", "value", 1)
        assert ask(cache.servers()[1], "DEL", "dcc:key") == 1
    else:
        cache.cut([0], [1])
        cache.node(0).put("key", "value", 1)
        assert holders(cache, "key") == {0}
        cache.heal()

    wait_until(lambda: holders(cache, "key") == {0, 1})


def test_large_value_is_compressed(cache):
    text = "a line that repeats. " * 200_000

    # In the process, this is four times a node's capacity.
    cache.put("key", text, 1)

    assert cache.get("key") == (text, 1)
    assert cache.value_stats().ratio > 10


def test_statistics_count_hits_and_misses(cache):
    cache.put("key", "value", 1)
    cache.get("key")
    cache.get("absent")

    stats = cache.stats()
    assert (stats.puts, stats.hits, stats.misses, stats.hit_rate) == (1, 1, 1, 0.5)


def test_dashboard_and_metrics_show_a_failed_node(deployment, cache):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def fetch(path):
        with opener.open(server.url.rstrip("/") + path, timeout=60) as response:
            return response.read().decode()

    with cache.serve(port=0) as server:
        deployment.fail(cache, 1)

        wait_until(
            lambda: [node["live"] for node in json.loads(fetch("/api/stats.json"))["nodes"]] == [True, False, True]
        )
        assert "dcc_hits_total" in fetch("/metrics")
        assert "<html" in fetch("/")
