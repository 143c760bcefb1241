"""A real Django site on four gunicorn workers and PostgreSQL behaves alike on this backend and on `RedisCache`."""

import contextlib
import itertools
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from support import outside, servers
from support.helpers import wait_until
from support.paths import TESTS

from . import postgres

# A worker sees another's write once its invalidation has arrived, which a starved process notices late.
pytestmark = [outside.needs("gunicorn"), pytest.mark.slow, pytest.mark.timing]

WORKERS = 4


@contextlib.contextmanager
def serving(backend, database_port):
    """Yield a function that returns a new visitor of the site."""
    server = servers.Server()
    socket = Path(f"{server.socket}-site")
    environment = os.environ | {"CACHE_BACKEND": backend, "CACHE_URL": server.url, "DATABASE_PORT": str(database_port)}
    options = ["--workers", str(WORKERS), "--bind", f"unix:{socket}", "--no-control-socket", "--log-level", "error"]
    command = [sys.executable, "-m", "gunicorn", *options, "frameworks.transactions.site_app"]
    with contextlib.ExitStack() as stack:
        stack.callback(server.folder.cleanup)
        stack.callback(server.kill)
        process = stack.enter_context(subprocess.Popen(command, cwd=TESTS, env=environment))
        stack.callback(process.terminate)

        def visitor(address="192.0.2.1"):
            transport, headers = httpx.HTTPTransport(uds=str(socket)), {"X-Forwarded-For": address}
            client = httpx.Client(transport=transport, base_url="http://site", headers=headers, timeout=90)
            return stack.enter_context(client)

        wait_until(lambda: servers.listens(socket), seconds=90)
        client, seen = visitor(), set()
        with ThreadPoolExecutor(WORKERS) as pool:
            wait_until(
                lambda: seen.update(pool.map(lambda _: client.get("/worker").text, range(8))) or len(seen) == WORKERS,
                seconds=90,
            )
        yield visitor


def outcomes(visitor):
    def log_in(client, password):
        return client.post("/login", data={"user": "ada", "password": password}).status_code

    guesser, unlucky, member = (visitor(f"192.0.2.{number}") for number in (1, 2, 3))
    found = {
        "wrong passwords": [log_in(guesser, "wrong") for _ in range(20)],
        "every third fails": [log_in(unlucky, password) for password in ["right", "right", "wrong"] * 7],
        "login": log_in(member, "right"),
        "failing pages": [member.get(f"/visit/{ending}").status_code for ending in ["missing", "broken", "fine"] * 5],
        "session": member.get("/visit/fine").text,
        "codes": [member.get(f"/code/{number}").text for number in range(8)],
    }
    thief = visitor()
    thief.cookies.update(member.cookies)
    member.get("/logout")
    found["session after logout"] = thief.get("/visit/fine").text
    with ThreadPoolExecutor(WORKERS) as pool:
        jobs = list(pool.map(guesser.get, itertools.islice(itertools.cycle(["/job/fine", "/job/missing"]), 300)))
    found["most lock holders"] = max(int(job.text) for job in jobs if job.status_code != 404)
    return found


def test_sessions_throttle_and_lock_behave_as_on_djangos_redis_backend(postgres_port):
    with postgres.connect(postgres_port) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS jobs (number integer)")
    expected = {
        "wrong passwords": [400] * 3 + [429] * 17,
        "every third fails": [200, 200, 400] + [429] * 18,
        "login": 200,
        "failing pages": [404, 500, 200] * 5,
        "session": "ada 16",
        "codes": ["None", *map(str, range(7))],
        "session after logout": "None 1",
        "most lock holders": 1,
    }
    for backend in ("redis", "ours"):
        with serving(backend, postgres_port) as visitor:
            assert outcomes(visitor) == expected, backend
