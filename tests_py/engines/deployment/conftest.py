"""Fixtures for the shared Cluster and the shared Sentinel set-up, which are emptied after each test."""

import itertools

import pytest

from support import topologies
from support.connecting import TIMEOUT_SECONDS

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
    return {
        "prefix": f"deployment-{next(_numbers)}:",
        "unsigned": True,
        "timeout": TIMEOUT_SECONDS,
        "connect_timeout": 60,
    }


@pytest.fixture
def connect(connect, options):
    """`Cache.connect` with `options`. The caches are closed after the test."""
    return lambda url, **others: connect(url, **options | others)
