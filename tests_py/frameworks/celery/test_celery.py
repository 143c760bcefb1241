"""Celery's own tests of a result backend pass on this cache, a real worker has its results there, and none is lost in
silence."""

import contextlib
import os
import pickle
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, states
from celery.app.backends import by_url

from distributed_consistent_cache import ManualClock, NoLiveNodeError
from distributed_consistent_cache.contrib.celery import Backend
from distributed_consistent_cache.testing import failing
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS, Connect
from support.helpers import wait_until
from support.paths import EXAMPLES, TESTS
from support.programs import RunProgram
from support.services import runs
from support.sources import passed, released

HERE = Path(__file__).parent
EXAMPLE = EXAMPLES / "celery"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["memory://", pytest.param("local://", marks=outside.needs("server"))])
def test_celerys_own_tests_pass(place: str) -> None:
    theirs = released("celery")
    options = ["-c", theirs / "pyproject.toml", "-p", "celery.contrib.pytest", "-p", "t.unit.conftest"]
    ran, left_out = passed(place, [theirs], *options, HERE / "celery_cases.py")
    assert ran >= 56
    assert left_out == 12


@pytest.mark.parametrize(("query", "is_counted"), [("", True), ("?nodes=1", True), ("?nodes=3&replicas=2", False)])
def test_chords_are_polled_instead_of_counted_if_a_local_url_has_several_nodes(query: str, is_counted: bool) -> None:
    app = Celery("shop", broker="memory://", backend=f"dccache+local://shop{query}", set_as_current=False)

    assert app.backend.implements_incr == is_counted


@contextmanager
def works(folder: Path) -> Iterator[Path]:
    """A real worker with three processes, in this folder."""
    path = [EXAMPLE, HERE, TESTS, os.environ.get("PYTHONPATH", "")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(map(str, path)))
        command = [sys.executable, "-m", "celery", "-A", "celery_worker_cases", "worker", "--concurrency", "3"]
        with runs(command, folder):
            yield folder


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with works(tmp_path_factory.mktemp("worker")) as folder:
        yield folder


@pytest.mark.slow
@outside.needs("server")
def test_a_worker_runs_groups_chords_and_retries(
    worker: Path, run_program: RunProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(worker)
    run_program("""
        from celery import chain, chord, group
        from celery_worker_cases import app, fail, flat, forget_count, retried, total, twice, words
        from distributed_consistent_cache import Cache

        how = {"timeout": 60, "interval": 0.05}
        many = group(words.s("word " * number) for number in range(50)).apply_async()
        assert many.get(**how) == list(range(50))
        assert chord((retried.s(number) for number in range(20)), total.s()).apply_async().get(**how) == 190
        nested = group(words.s("one"), chain(words.s("two"), group(words.si("two of them"), words.si("of the three"))))
        assert (nested | flat.s()).apply_async().get(**how) == [1, 3, 3]

        late = words.s("one").set(countdown=1)
        assert chord([*(twice.s(number) for number in range(5)), late], total.s()).apply_async().get(**how) == 11

        # The app's own cache may be there as well, and is cleared alone.
        Cache.local("celery-example").clear()
        cache = Cache.local("celery-example", prefix="celery:", decode="plain")
        key = app.backend.get_key_for_task(many.results[0].id)
        assert 0 < cache.ttl(key) <= 3600

        failed = fail.delay()
        assert repr(failed.get(propagate=False, **how)) == "LookupError('nothing there')"
        in_a_chord = chord([words.s("one"), fail.s()], total.s()).apply_async()
        assert "nothing there" in repr(in_a_chord.get(propagate=False, **how))

        lost = chord([forget_count.s(), words.s("one")], total.s()).apply_async()
        assert "has lost the chord" in repr(lost.get(propagate=False, **how))
    """)


@pytest.mark.slow
@outside.needs("server")
def test_the_example_runs(worker: Path, run_program: RunProgram, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(worker)
    assert run_program("import runpy; runpy.run_module('tasks', run_name='__main__')") == "9 words\n"


@pytest.mark.fault
@outside.needs("server")
def test_chord_survives_a_server_failure(
    tmp_path: Path, run_program: RunProgram, monkeypatch: pytest.MonkeyPatch, connect: Connect
) -> None:
    fleet = [servers.Server() for _ in range(3)]
    urls = [server.url for server in fleet]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("URLS", ",".join(urls))
    results = connect(urls, prefix="celery:")

    def kill_one() -> None:
        wait_until(lambda: len(results) > 10, seconds=60)
        fleet[0].kill()

    killing = threading.Thread(target=kill_one)
    killing.start()
    with works(tmp_path):
        run_program("""
            import logging
            from celery import chord
            from celery_worker_cases import slow, total

            # It tells of the server that is down.
            logging.disable()
            assert chord((slow.s(number) for number in range(50)), total.s()).apply_async().get(timeout=60) == 1225
        """)
    killing.join()
    assert fleet[0].process.returncode


def backend(url: str, **settings: Any) -> Backend:
    app = Celery("tests", set_as_current=False)
    app.conf.update(settings)
    return Backend(app, url)


@pytest.mark.fault
@outside.needs("server")
def test_storing_a_result_waits_for_its_server() -> None:
    server = servers.Server()
    results = backend(server.url, cache_backend_options={"timeout": TIMEOUT_SECONDS})
    results.mark_as_done("first", 1)
    server.kill()
    storing = threading.Thread(target=results.mark_as_done, args=("second", 2))
    storing.start()
    server.start()
    storing.join()
    assert results.get_result("second") == 2


@outside.needs("server")
def test_result_that_cannot_be_stored_raises() -> None:
    server = servers.Server()
    results = backend(server.url, result_backend_transport_options={"retry_policy": {"max_retries": 0}})
    server.kill()
    with pytest.raises(NoLiveNodeError):
        results.mark_as_done("task", 1)
    assert results.exception_safe_to_retry(NoLiveNodeError())
    assert not results.exception_safe_to_retry(ValueError())


@outside.needs("server")
def test_unreachable_result_raises_and_is_not_pending() -> None:
    server = servers.Server()
    results = backend(server.url, result_backend_transport_options={"retry_policy": {"max_retries": 0}})
    assert results.get_state("task") == states.PENDING
    server.kill()
    with pytest.raises(NoLiveNodeError, match="does not answer"):
        results.get_state("task")
    with pytest.raises(NoLiveNodeError, match="does not answer"):
        results.mget(["one", "another"])


@outside.needs("server")
def test_read_of_a_result_waits_for_a_restart() -> None:
    server = servers.Server()
    results = backend(server.url)
    results.mark_as_done("task", 1)
    server.ask("SAVE")
    server.kill()
    restart = threading.Timer(0.5, server.start, kwargs={"saved": True})
    restart.start()
    assert results.get_result("task") == 1
    restart.join()
    server.kill()


@outside.needs("server")
def test_failed_delete_spares_a_result_that_is_stored_after_its_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    server = servers.Server()
    results = backend(server.url, cache_backend_options={"timeout": 60})
    results.set("key", "first")
    cache = results._shared.cache()

    def store_after_the_retry(*_: object) -> float:
        outage.close()
        assert cache.wait_for_invalidations(60)
        assert cache.add("key", "second")
        return 0

    monkeypatch.setattr("distributed_consistent_cache.contrib.celery._on_retry", store_after_the_retry)
    with contextlib.ExitStack() as outage:
        outage.enter_context(failing(cache))
        results.delete("key")
    assert results.get("key") == "second"
    server.kill()


def test_results_expire() -> None:
    clock = ManualClock()
    results = backend("memory://", result_expires=60, cache_backend_options={"clock": clock})
    results.mark_as_done("task", 1)
    assert results.get_state("task") == states.SUCCESS
    clock.advance(60)
    results._cache.clear()
    assert results.get_state("task") == states.PENDING


def test_results_may_be_compressed_by_celery() -> None:
    results = backend("memory://", result_compression="gzip")
    results.mark_as_done("task", "long " * 100)
    assert results.get_result("task") == "long " * 100


def test_backend_hides_its_password_and_can_be_pickled() -> None:
    one, two = (f"127.0.0.1:{servers.free_port()}" for _ in range(2))
    url = f"valkey://shop:secret@{one},valkey://:another@{two}"
    results = backend(url)
    assert results.as_uri() == f"valkey://shop:**@{one},valkey://:**@{two}"
    again = pickle.loads(pickle.dumps(results))
    assert (again.url, again.expires) == (url, results.expires)


def test_celery_finds_the_backend_by_name() -> None:
    urls = "valkey://10.0.0.1,valkey://10.0.0.2"
    assert by_url(f"dccache+{urls}") == (Backend, urls)
