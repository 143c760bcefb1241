"""The three places where nodes can be, behind the few calls that differ between them."""

import shutil
import uuid

from distributed_consistent_cache import Cache, _local
from support import servers
from support.connecting import open_url
from support.helpers import wait_until

MISS = (None, -1)


class InProcess:
    """Nodes inside the test's process."""

    is_on_servers = False

    def __init__(self, stack):
        self.stack = stack

    def open(self, nodes, replicas, **options):
        """Return a new, empty cache. It is closed after the test."""
        return self.stack.enter_context(Cache(nodes=nodes, replicas=replicas, **options))

    def fail(self, cache, node):
        """Crash a node, which loses its memory."""
        cache.fail_node(node)

    def recover(self, cache, node):
        """Bring a node back, and return when it is in sync."""
        cache.recover_node(node)

    def add_node(self, cache):
        """Return the id of a new node, when it has its share of the keys."""
        return cache.add_node()


class Local(InProcess):
    """Servers that the cache starts."""

    is_on_servers = True

    def open(self, nodes, replicas, **options):
        name = uuid.uuid4().hex
        # The servers then end at once, and not ten seconds later.
        self.stack.callback(shutil.rmtree, _local.folder_of(name), ignore_errors=True)
        cache = self.stack.enter_context(open_url(f"local://{name}?nodes={nodes}&replicas={replicas}", **options))
        _wait_until_in_sync(cache)
        return cache


class Fleet:
    """Servers that an operator starts and stops."""

    is_on_servers = True

    def __init__(self, stack):
        self.stack = stack
        self.servers = {}

    def open(self, nodes, replicas, node_capacity="256MiB", **options):
        urls = [self._start(node_capacity) for _ in range(nodes)]
        cache = self.stack.enter_context(open_url(",".join(urls), replicas=replicas, **options))
        _wait_until_in_sync(cache)
        return cache

    def fail(self, cache, node):
        self._server(cache, node).kill()

    def recover(self, cache, node):
        self._server(cache, node).start()
        wait_until(lambda: cache.sync().converged)
        _wait_until_in_sync(cache)

    def add_node(self, cache):
        node = cache.add_node(self._start("256MiB"))
        wait_until(lambda: cache.sync().converged)
        return node

    def _start(self, capacity):
        server = servers.Server("--maxmemory", capacity.replace("MiB", "mb"))
        self.stack.callback(server.kill)
        self.servers[server.url] = server
        return server.url

    def _server(self, cache, node):
        return next(self.servers[server.address] for server in cache.servers() if server.id == node)


def _wait_until_in_sync(cache):
    wait_until(lambda: all(node.state == "live" for node in cache.nodes()))


def ask(server, *command):
    """Run a command on one of the cache's servers. An error reply raises."""
    with servers.dial(server.address) as connection, connection.makefile("rb") as replies:
        connection.sendall(servers.encode(command))
        return servers.read_reply(replies)


def holders(cache, key):
    """Return the ids of the live nodes that have a value for the key."""
    return {node.id for node in cache.nodes() if node.state == "live" and cache.node(node.id).get(key) != MISS}
