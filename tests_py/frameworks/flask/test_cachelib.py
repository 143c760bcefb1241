"""The own tests of cachelib and Flask-Caching pass on this cache, and Flask goes on when it is out of order."""

import contextlib
import http.cookiejar
import json
import random
import sys
import urllib.request
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from flask import Flask
from flask_caching import Cache as FlaskCaching

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.cachelib import Cache
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.paths import EXAMPLES
from support.servers import free_port
from support.services import runs
from support.sources import PLACES, passed, released

HERE = Path(__file__).parent
EXAMPLE = EXAMPLES / "flask"


@pytest.fixture
def stub(tmp_path: Path) -> Path:
    """Where a module is that their fixtures import to start servers, of which these tests need none."""
    (tmp_path / "xprocess.py").write_text("ProcessStarter = object", encoding="utf-8")
    return tmp_path


@pytest.mark.slow
@PLACES
def test_cachelibs_own_tests_pass(place: str, stub: Path) -> None:
    theirs = released("cachelib")
    options = ["-c", theirs / "pyproject.toml", "-p", "conftest"]
    ran, left_out = passed(place, [theirs / "tests", stub], *options, HERE / "cachelib_cases.py")
    # Half of them with a prefix of the keys.
    assert ran >= 30
    assert left_out == 0


@pytest.mark.slow
@PLACES
def test_flask_cachings_own_tests_pass(place: str, stub: Path) -> None:
    theirs = released("flask_caching")
    options = ["-c", theirs / "pyproject.toml", "-p", "conftest", "-p", "frameworks.flask.flask_cases"]
    names = ("cache", "hash_method", "memoize", "signals", "subclassing", "templates", "view")
    files = [theirs / "tests" / f"test_{name}.py" for name in names]
    # They name another backend themselves.
    of_others = ("cache_unlink", "cache_delete_many_ignored", "file_hash_method_is_independent")
    left = ["-k", " and ".join(f"not test_{name}" for name in of_others)]
    ran, left_out = passed(place, [theirs / "tests", stub], *options, *left, HERE / "flask_cases.py", *files)
    assert ran >= 152
    assert left_out == 4


def test_clear_removes_only_the_keys_with_its_own_key_prefix() -> None:
    pages, sessions = Cache("site", key_prefix="pages"), Cache("site")
    pages.set("key", 1)
    sessions.set("key", 2)
    assert pages.clear()
    assert (pages.get("key"), sessions.get("key")) == (None, 2)


def test_a_timeout_of_0_never_expires_and_a_negative_one_has_expired() -> None:
    clock = ManualClock()
    cache = Cache("timeouts", clock=clock)
    cache.set("ever", 1, 0)
    cache.set("ended", 1, -1)
    clock.advance(timedelta(days=3650))
    assert cache.get_dict("ever", "ended") == {"ever": 1, "ended": None}


@pytest.mark.parametrize("timeout", ["300", b"300"], ids=repr)
def test_timeout_may_be_text(timeout):
    clock = ManualClock()
    cache = Cache(f"text of {type(timeout).__name__}", clock=clock)
    assert cache.set("set", 1, timeout)
    assert cache.add("added", 1, timeout)
    cache.set_many({"many": 1}, timeout)

    clock.advance(299)
    assert cache.get_many("set", "added", "many") == [1] * 3
    clock.advance(2)
    assert cache.get_many("set", "added", "many") == [None] * 3


def test_oversized_value_deletes_the_old_value() -> None:
    cache = Cache("little", node_capacity="1MiB")
    assert cache.set("key", "small")
    assert not cache.set("key", random.randbytes(2_000_000))
    assert cache.get("key") is None
    with pytest.raises(TypeError, match="pickle"):
        cache.set("key", (one for one in "values"))


def test_an_unreachable_cache_is_a_miss() -> None:
    server = servers.Server()
    cache = Cache(server.url, timeout=TIMEOUT_SECONDS)
    assert cache.set("key", 1)
    server.kill()
    answers = [cache.get("none"), cache.get_many("none"), cache.has("none"), cache.add("none", 1), cache.inc("none")]
    assert answers == [None, [None], False, False, None]
    assert (cache.set("none", 1), cache.set_many({"none": 1}), cache.delete("none")) == (False, [], False)
    assert (cache.delete_many("none"), cache.clear()) == ([], False)
    assert cache.failures.total() > 0
    with pytest.raises(RuntimeError, match="Failed to delete"):
        Cache(server.url, ignore_delete_many_errors=False).delete_many("none")


def test_flask_caching_signs_network_values_with_a_key_derived_from_the_secret_key() -> None:
    port = free_port()
    servers.Server("--port", str(port))

    def cache(secret: str, *older: str) -> Any:
        app = Flask("site")
        app.config.update(SECRET_KEY=secret, SECRET_KEY_FALLBACKS=list(older))
        kind = "distributed_consistent_cache.contrib.flask.cache"
        return FlaskCaching(
            app,
            config={"CACHE_TYPE": kind, "CACHE_ARGS": [f"valkey://127.0.0.1:{port}?socket_timeout={TIMEOUT_SECONDS}"]},
        ).cache

    cache("first").set("key", 1)
    assert cache("first").get("key") == 1
    assert cache("third", "oldest", "first").get("key") == 1
    stranger = cache("another")
    assert stranger.get("key") is None
    assert stranger.failures["SerializationError"] > 0


@pytest.mark.slow
@outside.needs("gunicorn")
def test_the_workers_of_the_example_share_reports_and_sessions(tmp_path: Path) -> None:
    port = free_port()
    browser = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
    )
    answers: list[dict[str, Any]] = []

    def several_have_answered() -> bool:
        # The port is not open at first.
        with contextlib.suppress(OSError), browser.open(f"http://127.0.0.1:{port}/ada", timeout=30) as answer:
            answers.append(json.load(answer))
        return len({answer["answered_by"] for answer in answers}) > 1

    command = f"-m gunicorn --workers 4 --bind 127.0.0.1:{port} app:app"
    with runs([sys.executable, *command.split(), "--pythonpath", str(EXAMPLE)], tmp_path) as output:
        wait_until(several_have_answered, seconds=60)
        assert len({answer["report"]["made_by"] for answer in answers}) == 1, output.read_text()
        assert [answer["visits"] for answer in answers] == list(range(1, len(answers) + 1))


@pytest.mark.parametrize("method", ["set", "add"])
def test_value_under_a_key_prefix_lives_as_long_as_its_timeout(method: str) -> None:
    clock = ManualClock()
    cache = Cache(f"lifetime of {method}", key_prefix="shop", clock=clock)
    assert cache.get("key") is None
    assert getattr(cache, method)("key", "value", 86_400)
    clock.advance(86_000)
    assert cache.get("key") == "value"


@pytest.mark.parametrize("is_function", [False, True])
def test_prefix_that_changes_keeps_tenants_apart(is_function: bool) -> None:
    tenants = ["north"]
    cache = Cache(f"tenants-{is_function}", key_prefix=(lambda: tenants[-1]) if is_function else "north")

    def become(tenant: str) -> None:
        tenants.append(tenant)
        if not is_function:
            cache.key_prefix = tenant

    cache.set("orders", 1)
    become("south")
    assert (cache.get("orders"), cache.get_many("orders"), cache.clear()) == (None, [None], True)
    become("north")
    assert cache.get("orders") == 1


def test_in_process_batches_call_overridden_single_key_methods_as_simple_cache_does() -> None:
    class Renaming(Cache):
        def get(self, key: str) -> Any:
            return super().get(f"own:{key}")

        def set(self, key: str, value: Any, timeout: Any = None) -> bool:
            return super().set(f"own:{key}", value, timeout)

        def delete(self, key: str) -> bool:
            return super().delete(f"own:{key}")

    cache = Renaming("renaming")
    assert (cache.set_many({"a": 1, "b": 2}), cache.delete_many("b")) == (["a", "b"], ["b"])
    assert cache.get_many("a", "b") == [cache.get("a"), cache.get("b")] == [1, None]
