"""A test that would disturb later ones fails itself, or runs in a process of its own."""

import os
import subprocess
import sys
import textwrap

import pytest

from support.paths import TESTS

IMPORTS = """
import os, pytest
from distributed_consistent_cache import Cache
from distributed_consistent_cache._drivers import queues
from distributed_consistent_cache._backends.shared import Shared
from support import isolation

isolation.WAIT_SECONDS = 0
kept = []
"""


@pytest.fixture
def run_modules(tmp_path):
    """Runs pytest with our conftest.py on a module for each source, and returns its output."""

    def run(*sources):
        (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p conftest -ra\nmarkers = own_process\n")
        for number, source in enumerate(sources):
            (tmp_path / f"test_{number}.py").write_text(IMPORTS + textwrap.dedent(source))

        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(TESTS), *sys.path]), "LEFT_OUT": ""}
        command = [sys.executable, "-m", "pytest"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=120, check=False)
        return done.stdout.decode()

    return run


@pytest.mark.parametrize("source", ["def test_a(): kept.append(Cache())", "CACHE = Cache()\ndef test_a(): pass"])
def test_only_the_module_that_leaves_a_cache_open_fails(run_modules, source):
    output = run_modules(source, "def test_b(caplog): pass")

    assert "test_0.py left these caches open: [<Cache" in output
    assert "2 passed, 1 error" in output


def test_cache_that_an_import_keeps_in_another_object_is_refused(run_modules):
    output = run_modules("kept.append(Cache())\ndef test_a(): pass")

    assert "an import opened these caches; make each a fixture: [<Cache" in output
    assert "1 error" in output


def test_log_is_not_read_while_an_earlier_cache_is_open(run_modules):
    output = run_modules("def test_a(): kept.append(Cache())\ndef test_b(caplog): pass")

    assert "this test reads the log, but earlier ones left these caches open" in output
    assert "1 passed, 1 error" in output


def test_caches_of_backends_fixtures_and_failed_tests_end_with_their_test(run_modules):
    output = run_modules("""
        @pytest.fixture
        def cache():
            return Cache()

        def test_a():
            kept.append(Shared.of("pages", {}).cache())

        def test_b(caplog):
            assert kept[0].closed
            assert not Shared.of("pages", {}).cache().closed

        def test_c(cache):
            assert cache.closed
    """)

    assert "1 failed, 2 passed in" in output


def test_only_the_test_that_keeps_the_single_flight_lock_fails(run_modules):
    output = run_modules("""
        def test_a():
            queues._lock.acquire()

        def test_b(run_threads):
            assert run_threads(1, lambda _: queues._lock.acquire(blocking=False)) == [True]
    """)

    assert "ERROR test_0.py::test_a" in output
    assert "2 passed, 1 error" in output


def test_own_process_reports_each_outcome_and_changes_nothing_in_the_parent(run_modules):
    output = run_modules("""
        @pytest.mark.own_process
        @pytest.mark.parametrize("end", [str, pytest.skip, pytest.fail], ids=["pass", "skip", "fail"])
        def test_a(end):
            kept.append(os.getpid())
            end("left out: a reason")

        def test_b():
            assert not kept
    """)

    assert "== left out: 1 test: a reason" in output
    assert "FAILED test_0.py::test_a[fail]" in output
    assert "1 failed, 2 passed, 1 skipped" in output
