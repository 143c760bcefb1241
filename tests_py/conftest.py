"""Fixtures for all tests: seeds, threads with a hang guard, and subprocesses for forks, signals and exits."""

import contextlib
import faulthandler
import gc
import logging
import os
import random
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest
from hypothesis import HealthCheck, settings

from distributed_consistent_cache import _local
from support import outside, servers
from support.connecting import Connect, open_cache
from support.reporting import Reporter

# Every run tries the same examples, and none fails because the machine is slow.
settings.register_profile(
    "tests", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
settings.load_profile("tests")

# Tests send SIGINT. A shell makes its background jobs ignore that signal, and their subprocesses would inherit this.
signal.signal(signal.SIGINT, signal.default_int_handler)

# These files take a minute or more each. In alphabetical order they would come last, and run while other workers idle.
START_FIRST = ("tests_py/transactions/", "tests_py/served/test_dashboard.py", "tests_py/commands/test_demo.py")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Modules and test items live until the end of the run, so keep the garbage collector from scanning them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.nodeid.startswith(START_FIRST))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed `random`, so that a test gets the same numbers whichever tests ran before it."""
    random.seed(item.nodeid)


def seeds(count: int, *, everyday: int) -> list[Any]:
    """Seeds for `parametrize`. `make test` runs the first `everyday`, and `make test-full` the others."""
    return [pytest.param(seed, marks=[pytest.mark.slow] if seed >= everyday else []) for seed in range(count)]


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(config))


@pytest.fixture(scope="session", autouse=True)
def _skip_when_a_server_is_missing() -> Iterator[None]:
    """On a machine without a server, skip each test at the point where it would start one. Tests need no mark for it.

    `servers.Server` and `Cache.local` both look for the program through `_local.program`.
    """
    with pytest.MonkeyPatch.context() as patch:
        if outside.why_missing("server"):
            patch.setattr(_local, "program", lambda: outside.require("server"))
        yield


@pytest.fixture(scope="session", autouse=True)
def _private_temporary_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give each test process its own TMPDIR, so that parallel tests do not share `Cache.local` servers of one name."""
    # Keep pytest's folders outside it, because they outlive the run.
    tmp_path_factory.getbasetemp()
    # The path is short, because a Unix socket's path has at most 103 bytes on some systems.
    with (
        tempfile.TemporaryDirectory(prefix="dcc-", dir="/tmp", ignore_cleanup_errors=True) as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        # Some tests drop root privileges and then use a folder of their own in here.
        Path(folder).chmod(0o711)
        patch.setenv("TMPDIR", folder)
        patch.setattr(tempfile, "tempdir", None)
        yield
        # Caches that tests left open now lose their servers. Their warnings would bury the summary of the run.
        logging.disable()


@pytest.fixture(scope="module", autouse=True)
def _no_caches_of_earlier_modules() -> None:
    """A cache in a reference cycle runs until it is collected, and would log into the records of other tests."""
    gc.collect()


@pytest.fixture
def start_server() -> Iterator[Callable[..., servers.Server]]:
    """Starts a `servers.Server`, which is killed after the test."""
    with contextlib.ExitStack() as stack:

        def start(*options: str, executable: str | None = None) -> servers.Server:
            server = servers.Server(*options, executable=executable)
            stack.callback(server.kill)
            return server

        yield start


@pytest.fixture
def connect() -> Iterator[Connect]:
    """`Cache.connect` with a timeout that a busy machine does not reach. The caches are closed after the test.

    A folder or file overrides this fixture to add its own defaults.
    """
    with contextlib.ExitStack() as stack:
        yield lambda urls, **options: stack.enter_context(open_cache(urls, **options))


@pytest.fixture
def ctrl_c() -> Iterator[Callable[[float], threading.Timer]]:
    """Sends this process SIGINT after so many seconds."""
    timers: list[threading.Timer] = []

    def press(seconds: float) -> threading.Timer:
        timers.append(threading.Timer(seconds, os.kill, (os.getpid(), signal.SIGINT)))
        timers[-1].start()
        return timers[-1]

    yield press
    for timer in timers:
        timer.join()


class RunProgram(Protocol):
    """The type of the fixture `run_program`."""

    def __call__(self, source: str, *, seconds: float = 60.0) -> str:
        """Run Python source in a new interpreter, with warnings off, and return what it printed. It can import what
        tests can.

        The test fails if it is not done after so many seconds, exits with anything but 0, or writes to stderr.
        """
        ...


@pytest.fixture
def run_program() -> RunProgram:
    """A program of its own: `assert run_program("print(1)") == "1\\n"`."""
    return _run_program


def _run_program(source: str, *, seconds: float = 60.0) -> str:
    folders = [str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    # A session of its own, so that what it forked can be ended with it.
    process = subprocess.Popen(
        [sys.executable, "-W", "ignore", "-X", "faulthandler", "-c", textwrap.dedent(source)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(folders)},
        start_new_session=True,
    )
    try:
        output, errors = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        _end_session(process.pid)
        output, errors = process.communicate()
        pytest.fail(f"the program was not done after {seconds:g} s\nstdout: {output}\nstderr: {errors}")
    if _local.HOW_TO_INSTALL in errors:
        outside.require("server")
    assert (process.returncode, errors) == (0, ""), (
        f"exit code {process.returncode}\nstdout: {output}\nstderr: {errors}"
    )
    return output


def _end_session(leader: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def raising(error: BaseException) -> Callable[..., None]:
    def handler(*_: object) -> None:
        raise error

    return handler


@pytest.fixture
def alarm() -> Iterator[Callable[[BaseException], None]]:
    """Raises an error in the main thread at the next alarm: `alarm(TimeLimit())`, then `signal.setitimer`."""
    before = signal.getsignal(signal.SIGALRM)

    def arm(error: BaseException) -> None:
        signal.signal(signal.SIGALRM, raising(error))

    yield arm
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


@pytest.fixture
def ignored(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """The types of unraisable exceptions. The test fails if any are left at its end."""
    raised: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: raised.append(unraisable.exc_type))
    yield raised
    assert raised == []


class RunThreads(Protocol):
    """The type of the fixture `run_threads`."""

    def __call__(self, count: int, work: Callable[[int], Any], *, seconds: float = 60.0) -> list[Any]:
        """Call `work(0)` to `work(count - 1)`, each in a thread of its own, all at once; return the results in order.

        What a thread raises is raised here. If one is not done after so many seconds, the stacks of all threads are
        written to stderr and the test fails.
        """
        ...


@pytest.fixture
def run_threads() -> RunThreads:
    """A watchdog around threads: `run_threads(1000, lambda i: cache.put(f"k{i}", i))`."""
    return _run_threads


def _run_threads(count: int, work: Callable[[int], Any], *, seconds: float = 60.0) -> list[Any]:
    results: list[Any] = [None] * count
    errors: list[BaseException] = []
    gate = threading.Event()

    def run(index: int) -> None:
        gate.wait()
        try:
            results[index] = work(index)
        except BaseException as error:  # noqa: BLE001 - it is raised again below, whatever it is
            errors.append(error)

    # Daemons, so that a thread that hangs cannot keep the test run from ending.
    threads = [threading.Thread(target=run, args=(index,), daemon=True) for index in range(count)]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + seconds
    gate.set()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    hanging = sum(thread.is_alive() for thread in threads)
    if hanging:
        faulthandler.dump_traceback(file=sys.__stderr__ or 2, all_threads=True)
        pytest.fail(f"{hanging} of {count} threads were not done after {seconds:g} s; their stacks are on stderr")
    if errors:
        if len(errors) > 1:
            errors[0].add_note(f"{len(errors)} of {count} threads failed; this is the first")
        raise errors[0]
    return results
