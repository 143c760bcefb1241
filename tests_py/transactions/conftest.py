import itertools
import os

import pytest

import outside
import servers
from distributed_consistent_cache import Cache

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


@pytest.fixture(params=["sqlite", *databases.LEVELS])
def kind(request):
    return request.param


@pytest.fixture
def address(request, kind, tmp_path):
    return databases.create_sqlite(tmp_path / "db") if kind == "sqlite" else request.getfixturevalue("postgres_port")


@pytest.fixture(scope="session")
def server():
    server = servers.Server()
    yield server
    server.kill()
    server.folder.cleanup()


@pytest.fixture(params=["process", pytest.param("server", marks=outside.needs("server"))])
def cache(request):
    if request.param == "process":
        cache = Cache(nodes=1)
    else:
        cache = Cache.connect(request.getfixturevalue("server").url, prefix=f"{next(_numbers)}:", timeout=20)
    with cache:
        yield cache
