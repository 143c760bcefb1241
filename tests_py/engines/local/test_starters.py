"""A local cache does not depend on the environment or the files of the process that started it."""

import compileall
import os
import re
import resource
import shlex
import shutil
import signal
import sys
from pathlib import Path

import pytest

from distributed_consistent_cache import CacheError, _local
from distributed_consistent_cache._local import installations, launch
from support import outside
from support.connecting import open_local
from support.helpers import wait_until

from .processes import (
    ROWS,
    copy_package,
    kill_and_wait_for_successor,
    kill_server,
    kill_supervisor_and_watchdog,
    log_text,
    of_nodes,
    pid_of,
    rows_found,
    run_worker,
    start_and_fill,
    status,
    wait_until_healthy,
    write_script,
)

pytestmark = outside.needs("server")

FLEET = "local://shop?nodes=2"
KEEP = "from distributed_consistent_cache import _local; _local.update_settings(_local.folder_of('shop'), stays=True)"


def assert_servers_are_restarted_and_refilled():
    start_and_fill(2)
    for node in range(2):
        kill_server(node)
        wait_until_healthy()
    assert rows_found() == len(ROWS)


@outside.needs("redis 8")
@pytest.mark.parametrize("variable", ["LANG", "LC_COLLATE", "LC_ALL"])
def test_server_starts_with_a_locale_that_is_not_installed(variable, monkeypatch):
    monkeypatch.setattr(_local, "program", lambda: outside.REDIS_8)
    monkeypatch.delenv("LC_ALL", raising=False)
    monkeypatch.setenv(variable, "xx_XX.UTF-8")

    with open_local("shop") as cache:
        assert cache.put("key", 1)


def test_server_inherits_no_locale_preloaded_library_or_soft_limit(tmp_path):
    report = f'echo "$LC_ALL,$LD_PRELOAD,$(ulimit -t)" >{tmp_path}/seen'
    write_script(tmp_path / "valkey-server", f'{report}; exec {shlex.quote(_local.program())} "$@"')
    _, hard = resource.getrlimit(resource.RLIMIT_CPU)
    setup = (
        f"import resource; resource.setrlimit(resource.RLIMIT_CPU, (50, {hard})); "
        "os.environ.update(LC_ALL='xx_XX', LD_PRELOAD='profiler.so')"
    )

    assert run_worker("print(cache.set('key', 1))", setup=setup, PATH=tmp_path) == "True"

    assert (tmp_path / "seen").read_text() == f"C,,{'unlimited' if hard == resource.RLIM_INFINITY else hard}\n"


@pytest.mark.parametrize("sigchld", ["SIG_DFL", "SIG_IGN"])
def test_error_has_the_last_output_of_a_server_that_does_not_start(sigchld, tmp_path):
    write_script(tmp_path / "valkey-server", f"exec {shlex.quote(_local.program())} --port 0 --maxmemory much")

    error = run_worker("pass", setup=f"import signal; signal.signal(signal.SIGCHLD, signal.{sigchld})", PATH=tmp_path)

    assert re.search(r"valkey-server failed to start.*maxmemory.*much.*\(exit code 1\)", error)


def test_error_says_why_a_server_program_cannot_run(tmp_path, monkeypatch):
    program = tmp_path / "valkey-server"
    program.write_bytes(b"\0 built for another machine")
    program.chmod(0o755)
    monkeypatch.setattr(_local, "program", lambda: str(program))

    with pytest.raises(CacheError, match="Exec format error"):
        open_local("shop")


def test_error_for_a_deleted_package_names_no_file(tmp_path):
    package = copy_package(tmp_path)
    setup = f"import shutil, distributed_consistent_cache._local; shutil.rmtree({str(package)!r})"

    error = run_worker("pass", setup=setup, PYTHONPATH=tmp_path)

    assert "files have been deleted" in error
    assert "/" not in error


def test_unusable_interpreter_is_skipped_or_reported(tmp_path, monkeypatch):
    server = _local.program()
    python = sys.executable
    monkeypatch.setattr(_local, "program", lambda: server)
    monkeypatch.setattr(sys, "executable", write_script(tmp_path / "python3", "exit 1"))
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in ("prefix", "base_prefix", "base_exec_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path))

    with pytest.raises(CacheError, match="no Python interpreter") as raised:
        open_local("shop")

    (tmp_path / re.search(r"put (\S+) on the PATH", str(raised.value))[1]).symlink_to(python)
    with open_local("shop", nodes=2):
        wait_until_healthy()


def test_embedding_program_uses_its_own_python_and_not_the_one_on_the_path(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", write_script(tmp_path / "python3", "exit 1"))

    with open_local("shop", nodes=2):
        wait_until_healthy()


@pytest.mark.slow
def test_install_without_sources_restarts_and_refills_servers(tmp_path):
    package = copy_package(tmp_path)
    assert compileall.compile_dir(package, legacy=True, quiet=1)
    for source in package.rglob("*.py"):
        source.unlink()

    assert run_worker(KEEP, url=FLEET, PYTHONPATH=tmp_path) == ""

    # No other installation has opened the cache yet.
    kill_server(0)
    wait_until_healthy()


@pytest.mark.slow
@outside.needs("/proc")
def test_every_process_is_replaced_after_the_starting_release_is_deleted(tmp_path):
    release = tmp_path / "release"
    copy_package(release)
    (release / "valkey-server").symlink_to(_local.program())
    assert run_worker(KEEP, url=FLEET, PYTHONPATH=release, PATH=release) == ""
    wait_until_healthy()

    shutil.rmtree(release)
    os.kill(pid_of("watchdog.py"), signal.SIGKILL)
    wait_until(lambda: "the watchdog failed to start: its program has been deleted" in log_text())
    assert "deleted" in status()[1]["supervision_failure"]

    assert_servers_are_restarted_and_refilled()
    kill_and_wait_for_successor("supervisor.py")
    kill_server(0)


@pytest.mark.slow
def test_cache_that_grows_after_its_starting_release_is_deleted_is_repaired(tmp_path):
    package = copy_package(tmp_path)
    assert run_worker(KEEP, PYTHONPATH=tmp_path) == ""

    with open_local("shop") as cache:
        shutil.rmtree(package)
        cache.add_node()

    kill_server(1)
    wait_until_healthy()


@pytest.mark.slow
def test_failing_restart_is_in_the_log_the_workers_log_and_the_status(tmp_path, monkeypatch, caplog):
    broken = Path(tmp_path, "broken")
    body = f'[ -e {broken} ] && echo "libssl is missing" && exit 127\nexec {shlex.quote(_local.program())} "$@"'
    program = write_script(tmp_path / "valkey-server", body)
    monkeypatch.setattr(_local, "program", lambda: program)
    reason = "libssl is missing (exit code 127)"

    with open_local("shop", nodes=2):
        broken.touch()
        os.kill(of_nodes("pid")[1], signal.SIGKILL)

        wait_until(lambda: reason in log_text() and reason in caplog.text)
        wait_until(lambda: reason in status()[1]["supervision_failure"])

        broken.unlink()
        wait_until_healthy()


@outside.needs("/proc")
def test_frozen_program_with_new_paths_on_each_run_restarts_the_supervisor(tmp_path, monkeypatch):
    start_and_fill(1)
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    for run in range(installations.INSTALLATIONS_MAX):
        monkeypatch.setattr(launch, "MODULE", tmp_path / f"unpacked-{run}/launch.pyc")
        open_local("shop").close()

    kill_supervisor_and_watchdog()

    assert rows_found() == len(ROWS)
    wait_until_healthy()
