"""Servers that are started for one test and killed after it."""

import shutil

import pytest

from support import outside


@pytest.fixture
def start(start_server):
    return start_server


@pytest.fixture(
    params=[
        pytest.param(None, id="usual"),
        pytest.param(shutil.which("redis-server"), id="redis", marks=outside.needs("redis")),
        pytest.param(outside.REDIS_6_2, id="redis-6.2", marks=outside.needs("redis 6.2")),
        pytest.param(outside.REDIS_8, id="redis-8", marks=outside.needs("redis 8")),
    ]
)
def each_release(request, start_server):
    """A server of each release that is installed."""
    return start_server(executable=request.param)
