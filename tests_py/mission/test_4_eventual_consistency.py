"""Replicas can disagree for a while, and then agree on the newest write without a further call.

In the process, a network partition makes them disagree. On servers, the test puts an older record back on one replica.
"""

import pytest

from distributed_consistent_cache import Cache
from support.helpers import wait_until

from .deployments import MISS, ask


def replicas_of(cache, key):
    return [cache.node(node).get(key) for node in cache.owners(key)]


def write_past_one_replica(deployment, cache, write):
    """Call `write` with a cache or a node, and leave node 1 with the old value of "key"."""
    if deployment.is_on_servers:
        outdated = cache.servers()[1]
        ask(outdated, "COPY", "dcc:key", "saved")
        assert write(cache)
        ask(outdated, "RENAME", "saved", "dcc:key")
    else:
        cache.cut([0], [1])
        assert write(cache.node(0))
        assert cache.node(1).get("key") == ("old", 1)
        cache.heal()


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        pytest.param(lambda target: target.put("key", "new", 2), ("new", 2), id="put"),
        pytest.param(lambda target: target.remove("key", 2), MISS, id="remove"),
    ],
)
def test_outdated_replica_converges_on_the_newest_write(deployment, write, expected):
    cache = deployment.open(nodes=2, replicas=2)
    cache.put("key", "old", 1)

    write_past_one_replica(deployment, cache, write)

    wait_until(lambda: replicas_of(cache, "key") == [expected] * 2)


def test_both_sides_of_a_partition_accept_writes_and_agree_afterwards():
    with Cache(nodes=2, replicas=2) as cache:
        cache.cut([0], [1])
        cache.node(0).put("key", "older", 1)
        cache.node(1).put("key", "newer", 2)
        assert set(replicas_of(cache, "key")) == {("older", 1), ("newer", 2)}

        cache.heal()

        wait_until(lambda: replicas_of(cache, "key") == [("newer", 2)] * 2)
