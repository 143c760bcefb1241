"""A `get` does the least work that can answer it. These tests count that work; docs/performance.md has the times.

In the process, it asks one node. On servers, it takes one round trip to one server, and then none while the value is in
the near cache.
"""

import contextlib
import re

from support import servers
from support.helpers import functions_called, wait_until

KEYS = [f"key:{number}" for number in range(50)]


def requests_during(deployment, cache, call):
    """Return how many times a node was asked for a key."""
    if not deployment.is_on_servers:
        before = sum(node.hits + node.misses for node in cache.stats().nodes)
        call()
        return sum(node.hits + node.misses for node in cache.stats().nodes) - before

    with contextlib.ExitStack() as stack:
        monitors = [stack.enter_context(monitor(server.address)) for server in cache.servers()]
        call()
        return sum(count_reads() for count_reads in monitors)


@contextlib.contextmanager
def monitor(url):
    """Give a function that counts the reads of KEYS that a server has received since."""

    def connect():
        return stack.enter_context(servers.dial(url))

    def count_reads():
        connect().sendall(b"ECHO end-of-test\r\n")
        count = 0
        while b"end-of-test" not in (line := lines.readline()):
            assert line, "the server hung up"
            count += bool(re.search(rb'(unix|127\.0\.0\.1):\S+\] "M?GET" "dcc:key:', line))
        return count

    with contextlib.ExitStack() as stack:
        listener = connect()
        listener.sendall(b"MONITOR\r\n")
        lines = stack.enter_context(listener.makefile("rb"))
        assert lines.readline() == b"+OK\r\n"
        yield count_reads


def test_hit_asks_one_node_however_many_replicas_there_are(deployment):
    options = {"near": None} if deployment.is_on_servers else {}
    cache = deployment.open(nodes=5, replicas=5, **options)
    cache.put_many(dict.fromkeys(KEYS, "value"), 1)

    def get_all():
        assert [cache.get(key) for key in KEYS] == [("value", 1)] * len(KEYS)

    assert requests_during(deployment, cache, get_all) == len(KEYS)


def test_repeated_get_needs_no_round_trip(deployment, cache):
    cache.put(KEYS[0], "value", 1)

    def get_often():
        assert [cache.get(KEYS[0]) for _ in range(100)] == [("value", 1)] * 100

    # In the process, there is no round trip to save. On servers, a busy machine can delay the near cache's heartbeat.
    expected = 0 if deployment.is_on_servers else 100
    wait_until(lambda: requests_during(deployment, cache, get_often) == expected)


def test_get_runs_no_python_code(cache):
    cache.put("key", {"name": "Ada"}, 1)
    cache.get("key")

    def get():
        assert cache.get("key") == ({"name": "Ada"}, 1)

    assert functions_called(get) == [get.__qualname__]
