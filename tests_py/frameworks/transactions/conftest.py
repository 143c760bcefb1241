import itertools
import os
import re

import pytest

from distributed_consistent_cache import Cache
from support import outside, servers
from support.connecting import open_cache

from . import databases, postgres

_numbers = itertools.count()


@pytest.fixture(scope="session")
def postgres_port():
    # The Django cases use the server of the test that runs them.
    if port := os.environ.get("DCC_TEST_POSTGRES_PORT"):
        yield int(port)
        return
    if postgres.programs() is None:
        pytest.skip(f"{outside.LEFT_OUT} PostgreSQL is not installed (apt-get install postgresql)")
    with postgres.running() as port:
        yield databases.create_postgres(port)


def pytest_generate_tests(metafunc):
    """Races run on each database with each cache. Other tests run on SQLite in the process, and on both servers.

    Those that read a key's history also run on a fleet.
    """
    if "kind" not in metafunc.fixturenames:
        return
    kinds = getattr(metafunc.module, "KINDS", ("sqlite", *databases.LEVELS))
    pairs = [("sqlite", "process"), ("repeatable_read", "server")]
    if metafunc.function.__name__.startswith("test_races"):
        pairs = itertools.product(kinds, ["process", "server"])
    elif re.search("loses|lock|dated", metafunc.function.__name__):
        pairs.append(("sqlite", "fleet"))
    cases = [(kind, place) for kind, place in pairs if kind in kinds]
    metafunc.parametrize(("kind", "place"), cases)


@pytest.fixture
def address(request, kind, tmp_path):
    return databases.create_sqlite(tmp_path / "db") if kind == "sqlite" else request.getfixturevalue("postgres_port")


@pytest.fixture(scope="session")
def server():
    server = servers.Server()
    yield server
    server.kill()
    server.folder.cleanup()


@pytest.fixture
def cache(request, place):
    if place == "process":
        cache = Cache(nodes=1)
    elif place == "fleet":
        cache = open_cache([one.url for one in servers.three()], prefix=f"tracked {next(_numbers)}:")
    else:
        cache = open_cache(request.getfixturevalue("server").url, prefix=f"{next(_numbers)}:")
    with cache:
        yield cache
