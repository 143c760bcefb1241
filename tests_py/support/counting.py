"""Counts what a client sends to a server."""

import itertools
import re

from support.rewriting_proxy import RewritingProxy

NUMBERS = itertools.count()


class CountingProxy(RewritingProxy):
    """Counts the messages that read or write entries. Heartbeats do neither."""

    def __init__(self, server):
        self.messages = []
        super().__init__(server, rb"(?!)", b"")

    def forward(self, data):
        if re.search(rb"\*\d+\r\n\$\d+\r\n(EVALSHA|M?GET|GETRANGE|SET)\r\n", data):
            self.messages.append(data)
        return data

    def round_trips(self, call, prepare=lambda key: None):
        """The least of three tries on new keys, since a background check may fall into one of them."""
        counts = []
        for _ in range(3):
            key = f"key:{next(NUMBERS)}"
            prepare(key)
            before = len(self.messages)
            call(key)
            counts.append(len(self.messages) - before)
        return min(counts)


def calls(server, command):
    """How often the server has run a command, also from scripts."""
    found = re.search(rf"cmdstat_{command}:calls=(\d+)", server.ask("INFO", "commandstats").decode())
    return int(found[1]) if found else 0
