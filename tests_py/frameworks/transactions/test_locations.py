"""`track_transactions` on one backend covers the other backends on the same entries."""

import contextlib
import uuid

import django
import pytest
import sqlalchemy as sa
from django.conf import settings
from sqlalchemy.orm import Session

from distributed_consistent_cache._backends import locations as _locations
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import TIMEOUT_SECONDS

from .databases import WRITE, create_sqlite, make_engine


@pytest.fixture
def engine(tmp_path):
    engine = make_engine("sqlite", create_sqlite(tmp_path / "db"))
    yield engine
    engine.dispose()


@pytest.fixture
def backend():
    """Makes a backend, by default of Django and with the same server and prefix as the others."""
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    url = servers.three()[0].url
    shared_options = {"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS, "unsigned": True}
    with contextlib.ExitStack() as stack:

        def make(*, is_flask=False, spell=str, **options):
            options = shared_options | options
            if is_flask:
                made = cachelib.Cache(spell(url), key_prefix="flask", **options)
            else:
                made = Cache(spell(url), {"OPTIONS": options})
            stack.callback(lambda: made.cache.close())  # noqa: PLW0108 - the cache must not open yet
            return made

        yield make


def survives_a_rollback(engine, backend):
    # A session without a bind learns its database with its first statement.
    with Session() as session:
        session.execute(sa.text(WRITE), bind_arguments={"bind": engine})
        backend.set("price", 4)
        assert backend.get("price") == 4
    return backend.get("price") == 4


OTHERS = {
    "inherit": {"inherit": False},
    "another option": {"near": None},
    "another framework": {"is_flask": True, "compression": "lz4"},
    "another spelling": {"spell": lambda url: f"{url}?db=0"},
}


@pytest.mark.parametrize("is_open", [True, False], ids=["open before", "opened inside the transaction"])
@pytest.mark.parametrize("difference", OTHERS.values(), ids=OTHERS)
def test_tracking_one_backend_also_tracks_another_with_the_same_location(engine, backend, difference, is_open):
    first = backend()
    other = backend(**difference)
    if is_open:
        assert other.cache is not first.cache

    track_transactions(first.cache, engine)
    assert not survives_a_rollback(engine, other)


def test_backend_with_another_prefix_is_not_tracked(engine, backend):
    track_transactions(backend().cache, engine)
    assert survives_a_rollback(engine, backend(prefix=f"{uuid.uuid4().hex}:"))


@pytest.mark.parametrize("deletes_first", [False, True])
def test_delete_through_another_backend_beats_a_deferred_set(engine, backend, deletes_first):
    first = backend()
    other = backend(near=None)
    track_transactions(first.cache, engine)

    with engine.begin() as connection:
        connection.execute(sa.text(WRITE))
        if deletes_first:
            other.delete("unrelated")
        first.set("price", 4)
        other.delete("price")
    assert other.get("price") is None


def test_tracking_an_in_process_cache_covers_its_aliases_but_no_separate_cache_of_the_same_name(engine):
    name = uuid.uuid4().hex
    track_transactions(cachelib.Cache(name).cache, engine)

    assert not survives_a_rollback(engine, cachelib.Cache(name, inherit=False))
    assert survives_a_rollback(engine, cachelib.Cache(name, node_capacity="1MiB"))


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("redis://localhost", "valkeys://ada:secret@127.0.0.1:6379/0?socket_timeout=1", True),
        ("redis://[::1]/2", "redis://localhost?db=2", True),
        ("redis://a,redis://b", "redis://B:6379", True),
        ("unix:///run/a.sock?db=1", "redis+socket:///run/a.sock?db=1", True),
        ("redis+sentinel://a,b/main/1", "redis+sentinel://b:26379/main/1", True),
        ("redis://a/1", "redis://a/2", False),
        ("redis://a:1", "redis://a:2", False),
        ("unix:///run/a.sock", "unix:///run/b.sock", False),
        ("redis+sentinel://a/main", "redis+sentinel://a/other", False),
    ],
)
def test_urls_are_compared_by_server_and_database(one, other, is_same):
    assert bool(_locations.of_servers(one, {}) & _locations.of_servers(other, {"prefix": "dcc:"})) is is_same


def test_local_caches_are_compared_by_name_and_prefix():
    assert _locations.of_local("local:shop", {"prefix": "a:"}) == _locations.of_local("local://shop?prefix=a:", {})
    assert _locations.of_local("local:shop", {"prefix": "a:"}) != _locations.of_local("local:shop", {})
