"""Servers that are started for one test and killed after it."""

import pytest

import servers


@pytest.fixture
def start():
    started = []

    def run(*options, **arguments):
        started.append(servers.Server(*options, **arguments))
        return started[-1]

    yield run
    for server in started:
        server.kill()
