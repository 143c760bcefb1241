"""Fixtures for the shared Cluster and the shared Sentinel set-up, which are emptied after each test."""

import contextlib
import itertools

import pytest

from distributed_consistent_cache import Cache
from support import topologies

_numbers = itertools.count()


@pytest.fixture
def cluster():
    yield topologies.shared_cluster()
    topologies.shared_cluster().flush()


@pytest.fixture
def sentinels():
    yield topologies.shared_sentinels()
    topologies.shared_sentinels().flush()


@pytest.fixture(params=["cluster", "sentinels"])
def topology(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def options():
    """Arguments of `Cache.connect`: a prefix for this test alone, and timeouts that a busy machine does not reach."""
    return {"prefix": f"deployment-{next(_numbers)}:", "unsigned": True, "timeout": 20, "connect_timeout": 60}


@pytest.fixture
def connect(options):
    """`Cache.connect` with `options`. The caches are closed after the test."""
    with contextlib.ExitStack() as stack:
        yield lambda url, **others: stack.enter_context(Cache.connect(url, **options | others))
