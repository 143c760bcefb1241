"""requests-cache's own tests of a backend pass on this one, and a session goes on when the cache is out of order."""

import random
import threading
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from requests_cache import CachedResponse, CachedSession

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.requests_cache import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.sources import PLACES, beside, passed, released

HERE = Path(__file__).parent
THEIR_TOOLS = ("requests-mock", "rich", "markdown-it-py", "mdurl", "time-machine", "pytest-httpbin", "httpbin")
OF_HTTPBIN = ("brotlicffi", "cffi", "pycparser", "flasgger", "mistune", "jsonschema", "jsonschema-specifications")


@pytest.mark.slow
@PLACES
def test_requests_caches_own_tests_pass(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USE_PYTEST_HTTPBIN", "true")
    theirs, tools = released("requests_cache"), beside("httpbin", *THEIR_TOOLS, *OF_HTTPBIN, "referencing", "rpds-py")
    options = ["-c", theirs / "pyproject.toml", "-p", "tests.conftest"]
    ran, left_out = passed(place, [theirs, tools], *options, HERE / "requests_cache_cases.py")
    assert ran >= 131
    # Objects that are no responses are not kept: only plain data is.
    assert left_out == 1


class Page(BaseHTTPRequestHandler):
    """So many bytes as its path says."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(random.randbytes(int(self.path[1:])))

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def site() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def is_cached(session: CachedSession, url: str) -> bool:
    with session.get(url) as response:
        return response.from_cache


@PLACES
def test_sessions_of_one_name_share_responses(place: str, site: str) -> None:
    location = f"{place}{uuid.uuid4().hex}"
    one, same, other = (CachedSession(backend=Cache(location, name)) for name in ("one", "one", "other"))
    assert [is_cached(session, f"{site}/7") for session in (one, same, other)] == [False, True, False]
    one.cache.clear()
    assert [is_cached(session, f"{site}/7") for session in (one, same, other)] == [False, True, True]


def test_oversized_response_is_returned_but_not_stored(site: str) -> None:
    session = CachedSession(backend=Cache("small", node_capacity="1MiB"))
    assert [is_cached(session, f"{site}/2000000") for _ in range(2)] == [False, False]
    assert session.cache.failures["ValueTooLargeError"] == 2


def test_responses_can_expire(site: str) -> None:
    clock = ManualClock()
    session = CachedSession(backend=Cache("ends", default_ttl=60, clock=clock))
    assert [is_cached(session, f"{site}/7") for _ in range(2)] == [False, True]
    clock.advance(60)
    assert not is_cached(session, f"{site}/7")


@pytest.mark.fault
def test_a_session_continues_while_the_cache_is_unreachable(site: str) -> None:
    server = servers.Server()
    session = CachedSession(backend=Cache(server.url, near=None, timeout=TIMEOUT_SECONDS))
    assert [is_cached(session, f"{site}/7") for _ in range(2)] == [False, True]
    server.kill()
    assert [is_cached(session, f"{site}/7") for _ in range(2)] == [False, False]
    session.cache.delete(expired=True)
    session.cache.clear()
    assert (len(session.cache.responses), list(session.cache.redirects.items())) == (0, [])
    assert session.cache.failures.total() > 0


def test_response_is_deleted_an_hour_after_it_has_expired():
    backend = Cache("memory://")
    backend.responses["expiring"] = CachedResponse(expires=datetime.now(UTC) + timedelta(seconds=600))
    backend.responses["lasting"] = CachedResponse()

    responses = backend.cache.namespace("http_cache:responses")
    assert 3600 < responses.ttl("expiring") <= 4201
    assert responses.ttl("lasting") is None


def test_default_ttl_keeps_an_expired_response_for_longer():
    backend = Cache("memory://", default_ttl=86_400)
    backend.responses["expiring"] = CachedResponse(expires=datetime.now(UTC) + timedelta(seconds=600))
    assert backend.cache.namespace("http_cache:responses").ttl("expiring") > 80_000
