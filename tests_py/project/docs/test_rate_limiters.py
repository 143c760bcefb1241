"""The manual's storage for Flask-Limiter and slowapi counts exactly on a fleet, also after a zone has died."""

import asyncio
import time

import flask
import flask_limiter
import httpx
import pytest
import slowapi
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from support.connecting import TIMEOUT_SECONDS
from support.manual import page
from support.zones import ZonedServers, wait_until_down, wait_until_settled

USERS = [f"user{number}" for number in range(12)]


@pytest.fixture
def fleet(start_server):
    return ZonedServers(start_server, "abc")


@pytest.fixture
def recipe(fleet, monkeypatch):
    """The names that the recipe defines."""
    monkeypatch.setenv("REDIS_URL", ",".join(f"{url}&socket_timeout={TIMEOUT_SECONDS}" for url in fleet.urls))
    monkeypatch.setenv("CACHE_KEY", "a secret of 16 to 64 bytes")

    section = page("frameworks").partition("## Flask-Limiter and slowapi")[2]
    names = {}
    exec(section.partition("```python")[2].partition("```")[0], names)

    with names["cache"] as cache:
        wait_until_settled(cache)
        yield names


def flask_client():
    app = flask.Flask(__name__)
    app.add_url_rule("/<user>", "page", lambda user: user)
    flask_limiter.Limiter(lambda: flask.request.path, app=app, default_limits=["3/hour"], storage_uri="dccache://")
    return app.test_client().get


def slowapi_client():
    limiter = slowapi.Limiter(lambda request: request.url.path, storage_uri="dccache://")

    @limiter.limit("3/hour")
    def view(request):
        return Response()

    transport = httpx.ASGITransport(Starlette(routes=[Route("/{user}", view)]))
    client = httpx.AsyncClient(transport=transport, base_url="http://localhost")
    return lambda path: asyncio.run(client.get(path))


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction' is deprecated:DeprecationWarning:slowapi")
@pytest.mark.parametrize("new_client", [flask_client, slowapi_client])
def test_a_limit_stays_exact_when_a_zone_dies(new_client, fleet, recipe):
    get = new_client()

    def statuses():
        return {get(f"/{user}").status_code for user in USERS}

    assert [statuses(), statuses()] == [{200}, {200}]

    fleet.kill("a")
    wait_until_down(recipe["cache"], 1)

    assert [statuses(), statuses()] == [{200}, {429}]


def test_the_storage_reports_and_resets_only_its_own_windows(recipe):
    storage = recipe["CacheStorage"]()
    recipe["cache"].set("session", "Ada")

    assert [storage.incr("ada", 3600, 2), storage.incr("bob", 3600)] == [2, 1]
    assert storage.get_expiry("ada") == pytest.approx(time.time() + 3600, abs=100)

    storage.clear("ada")
    assert [storage.get("ada"), storage.get("bob")] == [0, 1]

    storage.reset()
    assert [storage.get("bob"), recipe["cache"].get_value("session")] == [0, "Ada"]


def test_the_storage_is_unhealthy_without_a_server(fleet, recipe):
    storage = recipe["CacheStorage"]()
    assert storage.check()

    for zone in fleet.zones:
        fleet.kill(zone)
    wait_until_down(recipe["cache"], 3)

    assert not storage.check()
