"""The processes of a host share a server that starts by itself, and runs as long as any of them uses it."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError, _local
from distributed_consistent_cache._local import control, folders
from support import outside
from support.connecting import open_local
from support.helpers import wait_until
from support.programs import RunProgram
from support.stampede import computations

from .processes import kill_supervisor_and_watchdog

pytestmark = outside.needs("server")


def socket_of(name: str) -> Path:
    return _local.folder_of(name) / folders.SOCKET


def pid_of_server(name: str) -> int:
    """The process of a server; 0 if none answers."""
    told = control.send_command(socket_of(name), "INFO server") or ""
    return next((int(line.split(":")[1]) for line in told.splitlines() if line.startswith("process_id:")), 0)


def put(cache: "Cache[object]", key: str, value: object) -> bool:
    """Whether there was a server for it."""
    with contextlib.suppress(CacheError):
        return cache.put(key, value)
    return False


@contextlib.contextmanager
def program(source: str) -> Iterator["subprocess.Popen[str]"]:
    """A process that has said one line, and is killed at the end."""
    command = [sys.executable, "-W", "ignore", "-c", source]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def test_processes_that_begin_at_once_with_one_name_share_one_server() -> None:
    source = """
from distributed_consistent_cache import Cache
import os, sys
cache = Cache.local("shop", timeout=20)
cache.put(str(os.getpid()), 1)
print("ready", flush=True)
sys.stdin.read()
"""
    with contextlib.ExitStack() as stack:
        command = [sys.executable, "-c", source]
        all_of_them = [
            stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.PIPE, text=True))
            for _ in range(8)
        ]
        for process in all_of_them:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        with open_local("shop") as cache, open_local("another") as another:
            assert set(cache) == {str(process.pid) for process in all_of_them}
            assert list(another) == []


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_workers_share_the_server(method: str, temporary: Path, run_program: RunProgram) -> None:
    (temporary / "work.py").write_text(
        "from distributed_consistent_cache import Cache\n"
        "cache = Cache.local('shop', timeout=20)\n"
        "def work(number):\n"
        "    cache.put(f'{number}', number)\n"
    )
    program = f"""
        import multiprocessing, sys
        sys.path.insert(0, {str(temporary)!r})
        import work
        if __name__ == "__main__":
            with multiprocessing.get_context({method!r}).Pool(3) as pool:
                pool.map(work.work, range(30), chunksize=1)
            assert len(work.cache) == 30
    """
    assert run_program(program) == ""


@pytest.mark.slow
def test_server_stops_after_its_last_client_exits_or_is_killed() -> None:
    source = """
from distributed_consistent_cache import Cache
import os, sys
cache, forked = Cache.local("killed"), Cache.local("forked")
forked.put("key", "value")
if os.fork() == 0:
    cache.close()
    print("ready", flush=True)
    sys.stdin.read()
    assert forked.get("key")[0] == "value"
    print("the child has it", flush=True)
    os._exit(0)
os.wait()
"""
    closed, dropped, held = Cache.local("closed"), Cache.local("dropped"), Cache.local("held")
    held.put("key", "value")
    names = ["closed", "dropped", "killed"]
    with program(source) as process:
        assert all(map(pid_of_server, names))
        closed.close()
        del dropped
        # The child goes on.
        process.send_signal(signal.SIGKILL)
        wait_until(lambda: not any(map(pid_of_server, names)), seconds=60)
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.close()
        assert process.stdout.readline() == "the child has it\n"
    assert held.get("key")[0] == "value"
    held.close()


@pytest.mark.fault
def test_crashed_server_restarts_with_its_memory_limit() -> None:
    with Cache.local("shop", memory="64MiB") as cache:
        cache.put("key", 1)
        before = pid_of_server("shop")
        os.kill(before, signal.SIGKILL)
        wait_until(lambda: put(cache, "key", 2))
        assert pid_of_server("shop") not in (0, before)
        assert cache.servers()[0].bytes_max == 64 << 20


@pytest.mark.fault
@outside.needs("/proc")
def test_a_client_restarts_the_server_and_its_supervisor() -> None:
    with Cache.local("shop") as cache:
        cache.put("key", 1)
        before = pid_of_server("shop")
        kill_supervisor_and_watchdog()
        os.kill(before, signal.SIGKILL)

        wait_until(lambda: pid_of_server("shop") not in (0, before))
        wait_until(lambda: put(cache, "key", 3))
        assert control.is_supervised(_local.folder_of("shop"))


@pytest.mark.slow
def test_a_deleted_folder_is_created_again(temporary: Path) -> None:
    with Cache.local("shop") as cache:
        before = pid_of_server("shop")
        shutil.rmtree(_local.home().rename(temporary / "deleted"))
        wait_until(lambda: pid_of_server("shop") not in (0, before))
        wait_until(lambda: put(cache, "key", 1))
        with Cache.local("shop") as another:
            assert another.get("key")[0] == 1
    with pytest.raises(ProcessLookupError):
        os.kill(before, 0)


def test_ctrl_c_in_the_starting_process_does_not_reach_the_server(run_program: RunProgram) -> None:
    program = """
        import os, signal
        from distributed_consistent_cache import Cache
        cache = Cache.local("shop", timeout=20)
        cache.put("key", "value")
        try:
            os.killpg(0, signal.SIGINT)
            signal.pause()
        except KeyboardInterrupt:
            print("interrupted")
    """
    # What it started holds none of its files: its output ends with it.
    assert run_program(program) == "interrupted\n"
    with open_local("shop") as cache:
        assert cache.get("key")[0] == "value"


def test_a_wrong_option_starts_no_server() -> None:
    wrong: list[tuple[dict[str, Any], type[Exception]]] = [
        ({"default_ttl": 0}, ValueError),
        ({"size": "1GiB"}, TypeError),
    ]
    for options, error in wrong:
        with pytest.raises(error):
            Cache.local("wrong", **options)
    assert not control.is_ready(socket_of("wrong"))


def test_concurrent_misses_of_local_workers_compute_once() -> None:
    assert computations("Cache.local('stampede', timeout=20)", processes=4, threads=50) == 1
