"""Checks that a running client follows a change of the topology as a newly started one does."""

import contextlib
import itertools
import time

from distributed_consistent_cache import CacheError
from faults.proxy import HOST, Proxy
from support.topologies import poll

KEYS = [f"row:{number}" for number in range(30)]
# A running client may take this much longer than a new one. It is also the default staleness bound.
BOUND_SECONDS = 2.0
# Short, because calls must fail and not wait while the topology changes.
IMPATIENT = {"timeout": 0.5, "connect_timeout": None}


class Endpoint(Proxy):
    """An address that leads to each of `nodes` in turn, like a DNS name or a load balancer."""

    def __init__(self, *nodes):
        super().__init__(0)
        self.lead_to(*nodes)
        self.address, self.url = f"{HOST}:{self.port}", f"redis://{HOST}:{self.port}"

    def lead_to(self, *nodes):
        self._ports = itertools.cycle([node.port for node in nodes])

    target = property(lambda self: next(self._ports), lambda *_: None)


def writes_all(cache, value):
    with contextlib.suppress(CacheError):
        cache.put_many(dict.fromkeys(KEYS, value))
        return values(cache) == [value] * len(KEYS)
    return False


def values(cache):
    return [cache.get(key)[0] for key in KEYS]


def assert_follows(running, connect, url):
    """Once a new client works, the running one reads its values and writes within the bound."""

    def new_client_works():
        with connect(url, **IMPATIENT) as new:
            return writes_all(new, "new")

    def has_resumed():
        with contextlib.suppress(CacheError):
            return values(running) == ["new"] * len(KEYS) and writes_all(running, "newer")

    poll(new_client_works, "a new client to work")
    began = time.monotonic()
    poll(has_resumed, "the running client to follow", seconds=20)
    took = time.monotonic() - began
    print(f"resumed {took:.2f} s after a new client")
    assert took < BOUND_SECONDS
    assert values(connect(url)) == ["newer"] * len(KEYS)
