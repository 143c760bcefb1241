"""Each kind of server, behind links that deliver invalidations late."""

import contextlib
import itertools

import pytest

from support import topologies

from .links import LateLinks

_numbers = itertools.count()


@pytest.fixture(scope="package")
def nodes():
    with contextlib.ExitStack() as stack:
        lines = ('save ""', "maxmemory 1gb", "maxmemory-policy allkeys-lru")
        yield [stack.enter_context(contextlib.closing(topologies.Node(*lines))) for _ in range(3)]


@pytest.fixture
def single(nodes):
    with LateLinks(nodes[:1], nodes[0].url) as links:
        yield links


@pytest.fixture(params=["single", "sentinel", "cluster", "fleet"])
def servers(request, nodes):
    """The nodes of a set-up, and its URL."""
    if request.param in {"single", "fleet"}:
        members = nodes if request.param == "fleet" else nodes[:1]
        yield members, ",".join(node.url for node in members)
    else:
        topology = topologies.shared_cluster() if request.param == "cluster" else topologies.shared_sentinels()
        yield topology.nodes, topology.url
        topology.flush()


@pytest.fixture
def links(servers):
    with LateLinks(*servers) as links:
        yield links


@pytest.fixture
def options():
    """With this staleness, no entry leaves the near cache by itself."""
    return {
        "prefix": f"fresh-{next(_numbers)}:",
        "unsigned": True,
        "staleness": 60,
        "near_adaptive": False,
        "timeout": 20,
        "connect_timeout": 60,
    }


@pytest.fixture
def connect(connect, options):
    """Connects through `LateLinks`, and waits until the near cache works."""

    def connect_through(links, **others):
        cache = connect(links.url, **options | others)
        if "near" not in others:
            links.wait_for_near_cache(cache)
        return cache

    return connect_through
