"""The Django backend shares its cache and its computations, and a cache that is out of order fails no request."""

import asyncio
import logging
import os
import sys
import threading
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
import pytest
from django.conf import settings
from django.test import override_settings

from distributed_consistent_cache.contrib.django import Cache
from support import helpers, outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.paths import EXAMPLES
from support.servers import free_port
from support.services import ask, runs


@pytest.fixture(scope="module", autouse=True)
def _settings() -> None:
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture(params=["nodes", pytest.param("local", marks=outside.needs("server"))])
def cache(request: pytest.FixtureRequest) -> Iterator[Cache]:
    cache = Cache(
        f"{'local:' if request.param == 'local' else ''}{uuid.uuid4().hex}", {"OPTIONS": {"timeout": TIMEOUT_SECONDS}}
    )
    yield cache
    cache.clear()


def test_concurrent_misses_compute_once(cache: Cache) -> None:
    calls: list[int] = []

    def make() -> int:
        calls.append(1)
        helpers.wait_until(lambda: len(waiting) == 8)
        return 7

    waiting: list[int] = []

    def ask() -> None:
        waiting.append(1)
        assert cache.get_or_set("key", make) == 7

    threads = [threading.Thread(target=ask) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(calls) == 1


def test_oversized_value_deletes_the_old_value(caplog: pytest.LogCaptureFixture) -> None:
    cache = Cache("small", {"OPTIONS": {"node_capacity": "1MiB"}})
    cache.set("key", "small")
    cache.set_many({"other": "small"})
    too_large = os.urandom(2_000_000)
    cache.set("key", too_large)
    assert cache.set_many({"other": too_large}) == ["other"]
    assert (cache.get("key"), cache.get("other")) == (None, None)
    assert cache.failures["ValueTooLargeError"] == 2
    # Said once for a while.
    assert len([record for record in caplog.records if record.levelno == logging.WARNING]) == 1


@pytest.mark.fault
@outside.needs("server")
def test_unreachable_cache_is_a_miss_until_it_recovers() -> None:
    server = servers.Server()
    cache = Cache(server.url, {"OPTIONS": {"timeout": TIMEOUT_SECONDS}})
    cache.set("key", 1)
    assert cache.get("key") == 1
    server.kill()

    def calls() -> list[Any]:
        return [
            cache.get("none", 5),
            cache.add("none", 1),
            cache.get_many(["none"]),
            cache.set_many({"none": 1}),
            cache.touch("none"),
            cache.delete("none"),
            cache.has_key("none"),
            cache.get_or_set("none", lambda: 8),
            asyncio.run(cache.aget("none", 5)),
            asyncio.run(cache.aget_or_set("none", lambda: 8)),
        ]

    expected = [5, False, {}, ["none"], False, False, False, 8, 5, 8]
    assert calls() == expected
    assert cache.failures.total() > 0
    with pytest.raises(ValueError, match="not found"):
        cache.incr("none")
    server.start()
    helpers.wait_until(lambda: cache.set("key", 2) and cache.get("key") == 2)


@outside.needs("server")
def test_network_values_are_signed_with_a_key_derived_from_the_secret_key() -> None:
    port = free_port()
    servers.Server("--port", str(port))
    url = f"valkey://127.0.0.1:{port}?socket_timeout={TIMEOUT_SECONDS}"

    def cache(**site: Any) -> Cache:
        with override_settings(**site):
            return Cache(url, {})

    cache(SECRET_KEY="first").set("key", 1)
    assert cache(SECRET_KEY="first").get("key") == 1
    assert cache(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"]).get("key") == 1
    stranger = cache(SECRET_KEY="another")
    assert stranger.get("key") is None
    assert stranger.failures["SerializationError"] == 1


def test_threads_share_one_cache_per_location() -> None:
    one, same, other = (Cache(name, {}) for name in ("one", "one", "other"))
    one.set("key", 1)
    assert (same.get("key"), other.get("key")) == (1, None)
    one.clear()


@pytest.mark.slow
@outside.needs("server")
@outside.needs("gunicorn")
def test_example_workers_share_computed_values(tmp_path: Path) -> None:
    port, answers = free_port(), list[dict[str, Any]]()

    def several_have_answered() -> bool:
        if answer := ask(port, "ada"):
            answers.append(answer)
        return len({answer["answered_by"] for answer in answers}) > 1

    example = EXAMPLES / "django"
    command = f"-m gunicorn --workers 4 --pythonpath {example} --bind 127.0.0.1:{port} site_app:application"
    with runs([sys.executable, *command.split()], tmp_path) as output:
        helpers.wait_until(several_have_answered, seconds=60)
        assert len({answer["report"]["made_by"] for answer in answers}) == 1, output.read_text()


@pytest.mark.parametrize("was_cached", [False, True])
def test_get_or_set_result_is_invalidated_when_the_key_of_a_nested_get_or_set_is_deleted(
    cache: Cache, was_cached: bool
) -> None:
    async def price() -> Any:
        return await cache.aget_or_set("price", lambda: 3)

    for page in (lambda: cache.get_or_set("price", lambda: 3), price):
        if was_cached:
            cache.set("price", 3)
        assert (asyncio.run(cache.aget_or_set("page", page)) if page is price else cache.get_or_set("page", page)) == 3
        assert cache.get("page") == 3
        cache.delete("price")
        assert cache.get("page") is None
