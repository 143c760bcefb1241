"""Rows for whole Django requests on a fleet and on its peers, with a round trip of 1 ms to every server.

  this           three servers, each entry on all, and a write majority
  django-redis   three servers with its `ShardClient`, each entry on one
  redis-py       a Cluster of three primaries, each with a replica that no call waits for

Each request has a session, a rate limit, memoized reads and one miss. The method is that of `whole_requests.py`.
"""

import contextlib
import random
import statistics
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program

from .django_backends import CLASSES, REDIS
from .django_site import Worker
from .network import Network, network_to
from .rows import ROUNDS_MIN, THIS, Experiment, Result, Rows, compared, figure
from .setup import Setup, new_folder, new_server
from .whole_requests import PINGS_PER_ROUND, WORKERS, Shape, Site, warm_median
from .workers import started

ROUND_TRIP_SECONDS: Final = 0.001
SHAPE_SECONDS: Final = 10

SHARDED: Final = f"sharded {REDIS}"
CLUSTER: Final = "redis-py on a Cluster"

SHAPES: Final = tuple(
    Shape(f"{reads} memoized reads", partial("/shop/{1}/{0}".format, reads), requests_per_turn=4) for reads in (3, 30)
)


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if setup.has_servers and len(setup.installed("django", "redis", REDIS)) == 3:
        yield Experiment("rate-limited request on a fleet", partial(_measure, SHAPE_SECONDS * setup.scale))


def _measure(seconds: float) -> Iterator[Result]:
    with contextlib.ExitStack() as stack:
        servers = {
            name: [stack.enter_context(new_server()) for _ in range(loopback.SHARDS)] for name in (THIS, SHARDED)
        }
        folder = stack.enter_context(new_folder())
        cluster = stack.enter_context(loopback.cluster(str(program()), folder, with_replicas=True))

        distant = [*servers[THIS], *servers[SHARDED], *cluster.primaries]
        network = stack.enter_context(network_to(distant, ROUND_TRIP_SECONDS))
        urls = {server.port: url for server, url in zip(distant, network.urls, strict=True)}
        servers[CLUSTER] = [*cluster.primaries, *cluster.replicas]

        round_trips: list[float] = []
        for number, shape in enumerate(SHAPES):
            with contextlib.ExitStack() as workers:
                sites = {}
                for name, own in servers.items():
                    settings = _settings(name, {server.port: urls[server.port] for server in own[: loopback.SHARDS]})
                    make = partial(Worker, settings | {"KEY_PREFIX": f"shape{number}"})
                    sites[name] = Site(own, workers.enter_context(started(make, WORKERS)))

                round_trips += _take_turns(sites, shape, network, seconds)
                assert not any(sites[THIS].workers.ask("failures")), "calls failed"
            yield from _results(shape, sites)

    yield figure("measured round trip, ms", statistics.median(round_trips) * 1e3)


def _settings(name: str, urls: dict[int, str]) -> dict[str, Any]:
    """Return a side's entry in CACHES. urls: the proxy's URL for each server's port."""
    if name == THIS:
        return {"BACKEND": CLASSES[THIS], "LOCATION": " ".join(urls.values()), "OPTIONS": {"replicas": 3}}
    if name == SHARDED:
        options = {"CLIENT_CLASS": "django_redis.client.ShardClient"}
        return {"BACKEND": CLASSES[REDIS], "LOCATION": list(urls.values()), "OPTIONS": options}

    return {
        "BACKEND": f"{__package__}.redis_cluster.ClusterCache",
        "LOCATION": next(iter(urls.values())),
        "OPTIONS": {"proxy_ports": {port: urlsplit(url).port for port, url in urls.items()}},
    }


def _take_turns(sites: dict[str, Site], shape: Shape, network: Network, seconds: float) -> list[float]:
    """Serve requests on all sides in shuffled turns. Returns the network's round trip in each round."""
    round_trips: list[float] = []
    deadline = time.monotonic() + seconds
    while len(round_trips) < WORKERS + ROUNDS_MIN or time.monotonic() < deadline:
        for site in random.sample(list(sites.values()), len(sites)):
            site.turn(shape)
        round_trips.append(network.round_trip_seconds(PINGS_PER_ROUND))
    return round_trips


def _results(shape: Shape, sites: dict[str, Site]) -> Iterator[Result]:
    samples = {
        "latency": {name: site.latencies for name, site in sites.items()},
        "client CPU": {name: site.client_cpu for name, site in sites.items()},
        "server CPU": {name: site.server_cpu for name, site in sites.items()},
    }
    for label, by_side in samples.items():
        yield compared(f"{shape.name}, {label}, ms", {name: warm_median(own) * 1e3 for name, own in by_side.items()})
