"""A slow caller of Flask-Session or dogpile does not undo what another has done meanwhile."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from dogpile.cache import make_region
from flask import Flask, session
from flask_session import Session

from distributed_consistent_cache.contrib.cachelib import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS


@pytest.fixture(params=["process", "server"])
def arguments(request):
    if request.param == "process":
        yield {"location": "memory://"}
        return
    server = servers.Server()
    yield {"location": server.url, "unsigned": True, "timeout": TIMEOUT_SECONDS}
    server.kill()


def elsewhere(function, *args):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *args).result()


@pytest.mark.parametrize(("slow", "logout"), [("read", "clear"), ("write", "clear"), ("read", "pop")])
def test_slow_flask_request_does_not_undo_a_logout(arguments, slow, logout):
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=Cache(**arguments))
    Session(app)
    actions = {
        "login": lambda: session.update(user="ada", cart=0),
        "write": lambda: session.update(cart=session["cart"] + 1),
        "read": lambda: None,
        "clear": lambda: session.clear(),  # noqa: PLW0108 - `session` needs a request
        "pop": lambda: session.pop("user"),
    }

    @app.get("/<action>")
    @app.get("/<action>/<meanwhile>")
    def view(action, meanwhile=None):
        actions[action]()
        if meanwhile:
            elsewhere(get, meanwhile)
        return dict(session)

    def get(path):
        return app.test_client(use_cookies=False).get(f"/{path}", headers={"Cookie": cookie}).json

    cookie = app.test_client().get("/login").headers["Set-Cookie"].split(";")[0]
    get("write/read")
    assert get("read")["cart"] == 1

    get(f"{slow}/{logout}")
    assert "user" not in get("read")


@pytest.mark.parametrize("has_expired", [False, True])
def test_dogpile_drops_a_result_that_was_invalidated_while_it_ran(arguments, has_expired):
    region = make_region().configure("distributed_consistent_cache", arguments=arguments)
    if has_expired:
        region.set("price", 2)
        time.sleep(0.01)

    def outdated():
        elsewhere(region.delete, "price")
        return 3

    assert region.get_or_create("price", outdated, expiration_time=0.001) == 3
    assert region.get_or_create("price", lambda: 4) == 4
    assert region.get("price") == 4
