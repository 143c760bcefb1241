"""A proxy that rewrites a real server's replies, to stand in for services that cannot run here."""

import re

from faults.proxy import Proxy


class RewritingProxy(Proxy):
    """Listens beside a server's Unix socket, and replaces `pattern` in everything that the server sends."""

    def __init__(self, server, pattern, replacement):
        self.server, self.pattern, self.replacement = server, re.compile(pattern), replacement
        self.url = f"{server.url}-proxy"
        self.rewrites = 0
        super().__init__(server.socket, f"{server.socket}-proxy")

    def rewrite(self, data):
        data, count = self.pattern.subn(self.replacement, data)
        self.rewrites += count
        return data
