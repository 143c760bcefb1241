"""Caches of every kind, each with four workers that serve their metrics."""

import contextlib
import os
import threading
import uuid
from dataclasses import dataclass

from distributed_consistent_cache import Cache, CacheError
from operations.served.prometheus import instance
from support.connecting import open_url, wait_until_live
from support.servers import Server
from support.topologies import Cluster, Sentinels

KINDS = ("in-process", "local", "server", "sentinel", "cluster", "fleet")
WORKERS = 4
MEMORY = 8 << 20
# Random, so that it is stored at its full size. About 150 of them fill a server.
VALUE = os.urandom(40_000)


@dataclass
class Site:
    """One cache's workers, their HTTP servers, and its Valkey servers if the test has started them."""

    workers: list
    pages: list
    servers: list

    @property
    def ports(self):
        return [page.port for page in self.pages]

    @property
    def instances(self):
        return [instance(port) for port in self.ports]


class Sites(contextlib.ExitStack):
    """Starts sites and their traffic, and ends them on exit."""

    def server(self, *options):
        server = Server("--maxmemory", str(MEMORY), *options)
        self.callback(server.kill)
        return server

    def on_url(self, url, servers=(), *, workers=WORKERS, **options):
        if not url.startswith("memory:"):
            options = {"unsigned": True, **options}
        open_worker = Cache.from_url if url.startswith("memory:") else open_url

        caches = [self.enter_context(open_worker(url, **options)) for _ in range(workers)]
        if not url.startswith("memory:"):
            for cache in caches:
                wait_until_live(cache)
        return Site(caches, [cache.serve(metrics_only=True) for cache in caches], list(servers))

    def on_servers(self, servers, *, zones=None, **options):
        suffixes = [f"?zone={zone}" for zone in zones] if zones else [""] * len(servers)
        urls = (server.url + suffix for server, suffix in zip(servers, suffixes, strict=True))
        return self.on_url(",".join(urls), servers, **options)

    def of_kind(self, kind, **options):
        """A well-configured site with `MEMORY` on each node."""
        match kind:
            case "in-process":
                return self.on_url(f"memory://?nodes=3&replicas=2&node_capacity={MEMORY}", **options)
            case "local":
                return self.on_url(f"local://{uuid.uuid4().hex[:12]}?memory={MEMORY}", **options)
            case "server":
                return self.on_servers([self.server()], **options)
            case "fleet":
                return self.on_servers([self.server() for _ in range(3)], zones="abc", **options)

        topology = self.enter_context(Sentinels() if kind == "sentinel" else Cluster())
        for node in topology.primaries:
            # The default backlog alone would fill it.
            node.ask("CONFIG", "SET", "repl-backlog-size", "256kb")
            node.ask("CONFIG", "SET", "maxmemory", MEMORY, "maxmemory-clients", "600mb")
        return self.on_url(topology.url, topology.primaries, **options)

    def repeat(self, site, step, pause=0.1):
        """Calls `step(worker)` for each worker again and again, on a thread. Failing calls are part of the faults."""
        stopped = threading.Event()

        def run():
            while not stopped.wait(pause):
                for worker in site.workers:
                    with contextlib.suppress(CacheError):
                        step(worker)

        thread = threading.Thread(target=run)
        thread.start()
        self.callback(thread.join)
        self.callback(stopped.set)


def read_through(worker, key):
    if worker.get_value(key) is None:
        worker.set(key, VALUE)


def fill(site):
    """Writes until every node has evicted. Batches are not timed, so the latency histograms stay empty."""
    is_shared = site.workers[0].stats().fleet is not None
    for worker in site.workers[:1] if is_shared else site.workers:
        while not all(node.evictions for node in worker.stats().nodes):
            for _ in range(100):
                worker.put_many({uuid.uuid4().hex: VALUE})
