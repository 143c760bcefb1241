"""On a full server that does not evict, a backend ends no session, and leaves no other value behind a failed `set`."""

import asyncio
import random

import django
import flask
import pytest
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore

from distributed_consistent_cache import CacheError
from distributed_consistent_cache._backends.flask_sessions import wrap_session_interface
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache as Backend
from support import servers
from support.connecting import TIMEOUT_SECONDS

OPTIONS = {"timeout": TIMEOUT_SECONDS, "signing_key": "a key for these tests"}
LONG = random.Random(0).randbytes(2000)


@pytest.fixture
def server():
    server = servers.Server("--maxmemory-policy", "noeviction")
    yield server
    server.kill()


@pytest.fixture
def backend(server):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    backend = Backend(server.url, {"OPTIONS": OPTIONS})
    yield backend
    backend.cache.close()


def test_django_session_is_saved_at_a_similar_size_and_outlives_a_failed_save(server, backend):
    def store(key=None):
        session = SessionStore(key)
        session._cache = backend
        return session

    session = store()
    session.update({"user": "ada", "visits": 1})
    session.save()
    server.ask("CONFIG", "SET", "maxmemory", 1)

    session["visits"] = 2
    session.save()
    session["cart"] = LONG
    with pytest.raises(CacheError, match="no room"):
        session.save()

    assert dict(store(session.session_key).items()) == {"user": "ada", "visits": 2}


@pytest.mark.parametrize(
    "write",
    [
        lambda backend: backend.set("page", LONG),
        lambda backend: asyncio.run(backend.aset("page", LONG)),
        lambda backend: backend.set_many({"page": LONG}),
    ],
    ids=["set", "aset", "set_many"],
)
def test_django_deletes_the_old_value_if_the_new_one_has_no_room(server, backend, write):
    backend.set("page", "old")
    assert asyncio.run(backend.aget("page")) == "old"
    server.ask("CONFIG", "SET", "maxmemory", 1)

    write(backend)
    assert backend.get("page") is None


def test_flask_deletes_an_old_page_but_keeps_a_session_if_the_new_value_has_no_room(server):
    backend = cachelib.Cache(server.url, **OPTIONS)

    class Sessions:
        def open_session(self):
            return backend.get("session")

        def save_session(self, value):
            backend.set("session", value)

    sessions = Sessions()
    wrap_session_interface(sessions)
    with backend.cache, flask.Flask(__name__).test_request_context():
        backend.set_many({"page": "old", "session": "ada"})
        server.ask("CONFIG", "SET", "maxmemory", 1)

        assert not backend.set("page", LONG)
        with pytest.raises(CacheError, match="no room"):
            sessions.save_session(LONG)
        assert backend.get_many("page", "session") == [None, "ada"]
