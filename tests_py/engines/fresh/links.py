"""Links to real servers on which every invalidation arrives late."""

import contextlib
import re
import threading
import time

from faults.proxy import Proxy
from support.helpers import wait_until

# Enough for a read that does not wait for its barrier to come first.
DELAY_SECONDS = 0.004
# Two tries fill the near cache. The background audit of its hits then falls into a third to half of them.
_COST_TRIES = 25
_CALL = re.compile(rb"\*\d+\r\n\$\d+\r\n(M?GET|GETRANGE|EVALSHA|SET)\r\n")
_COMMAND_START = re.compile(rb"(?=\*\d+\r\n\$)")
_PORT = re.compile(rb"(?<=[:\n])\d{5}(?=\r\n)")


class _LateProxy(Proxy):
    def __init__(self, links, port, latency):
        self._links = links
        self._connection = threading.local()
        super().__init__(port, latency=latency)

    def forward(self, piece):
        # Heartbeats name the membership record. One piece may hold both a heartbeat and a call.
        if any(_CALL.match(command) and b"~ring" not in command for command in _COMMAND_START.split(piece)):
            self._links.calls.append(piece)
        if b"PING" in piece:
            self._links.pings.append(piece)
        return piece if self._links.has_tracking else piece.replace(b"TRACKING", b"DISABLED")

    def rewrite(self, piece):
        held = vars(self._connection).pop("held", b"")
        if self._links.drops_pongs and b"+PONG" in piece:
            return b""
        if not held and not piece.startswith(b">"):
            return _PORT.sub(lambda port: self._links.ports.get(port[0], port[0]), piece)

        if b"+PONG" not in piece and b"+OK" not in piece:
            self._connection.held = held + piece
            return b""
        if self._links.answers_before_pushes and not vars(self._connection).pop("is_overtaken", False):
            pushes, pong, rest = (held + piece).partition(b"+PONG\r\n")
            if pong and b"+PONG" not in rest:
                self._connection.held = pushes + rest
                self._connection.is_overtaken = True
                return pong

        time.sleep(DELAY_SECONDS)
        return held + piece


class LateLinks(contextlib.ExitStack):
    """A proxy for each node, which holds pushes back until a reply follows them. Nodes name each other's proxies."""

    def __init__(self, nodes, url, *, has_tracking=True, latency=0.0):
        super().__init__()
        self.has_tracking = has_tracking
        self.drops_pongs = False
        # As I/O threads can, one reply to PING overtakes the pushes.
        self.answers_before_pushes = False
        self.calls = []
        self.pings = []

        self.proxies = [self.enter_context(_LateProxy(self, node.port, latency)) for node in nodes]
        self.ports = {b"%d" % proxy.target: b"%d" % proxy.port for proxy in self.proxies}
        self.url = re.sub(rb"\d{5}", lambda port: self.ports[port[0]], url.encode()).decode()

    def wait_for_near_cache(self, cache):
        wait_until(lambda: (near := cache.stats().near).trusted and near.hears_all == self.has_tracking)

    def cost(self, request, pick=min):
        """The calls and the PINGs of a request: the least of several tries, because background work sends some too."""
        costs = []
        for _ in range(_COST_TRIES):
            self.calls.clear()
            self.pings.clear()
            request()
            costs.append((len(self.calls), len(self.pings)))
        return pick(costs)
