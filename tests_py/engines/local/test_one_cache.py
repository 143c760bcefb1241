"""A worker joins the running local cache or raises, also if its folder is full, deleted or shared by containers."""

import contextlib
import shutil
import subprocess
import sys
import tempfile
import textwrap

import pytest

from distributed_consistent_cache import _local
from distributed_consistent_cache._local import folders, user
from support import outside
from support.connecting import open_local
from support.helpers import wait_until
from support.paths import TESTS

from .processes import (
    ROWS,
    is_alive,
    kill_supervisor_and_watchdog,
    of_nodes,
    pid_of,
    rows_found,
    start_and_fill,
    status,
    wait_until_healthy,
)

pytestmark = outside.needs("server")

PRELUDE = """
import contextlib, os, pathlib, subprocess, sys
from engines.local.processes import *
"""


@contextlib.contextmanager
def container(source):
    """Run Python with process ids and mounts of its own. All its processes end with the block."""
    unshare = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
    program = f"import sys; sys.path.append({str(TESTS)!r}){PRELUDE}{textwrap.dedent(source)}\nsys.stdin.read()"
    command = [*unshare, sys.executable, "-u", "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout
        finally:
            process.kill()


@pytest.fixture
def spare(temporary, monkeypatch):
    """The folder to which `tempfile` falls back."""
    (temporary / "spare").mkdir()
    monkeypatch.setenv("TEMP", str(temporary / "spare"))
    return temporary / "spare"


def test_worker_whose_tempfile_has_fallen_back_joins_the_running_cache(spare, monkeypatch):
    with open_local("shop") as first:
        first.put("price", 12, 1)
        monkeypatch.setattr(tempfile, "tempdir", str(spare))

        with open_local("shop") as second:
            assert second.get("price") == (12, 1)


def test_starter_whose_tempfile_has_fallen_back_is_warned(spare, temporary, monkeypatch, caplog):
    monkeypatch.setattr(tempfile, "tempdir", str(spare))

    with open_local("shop"):
        assert f"processes that use {temporary} do not share it" in caplog.text


def test_missing_tmpdir_is_skipped_without_a_warning(spare, temporary, monkeypatch, caplog):
    monkeypatch.setenv("TMPDIR", str(temporary / "missing"))

    with open_local("shop"):
        assert _local.home().parent == spare
    assert "TMPDIR" not in caplog.text


@pytest.mark.slow
@outside.needs("namespaces")
def test_on_a_full_disk_workers_join_servers_restart_and_a_new_cache_raises(spare, temporary, monkeypatch):
    (temporary / "small").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary / "small"))
    source = """
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", os.environ["TMPDIR"]], check=True)
        start_and_fill(2)
        with contextlib.suppress(OSError):
            pathlib.Path(os.environ["TMPDIR"], "runaway.log").write_bytes(bytes(2 << 20))

        for setup in ("pass", "import tempfile; tempfile.gettempdir()"):
            print(run_worker("print(len(cache))", setup=setup))
            print(run_worker("pass", setup=setup, url="local://other"))
        kill_server(1)
        wait_until_healthy()
        print(rows_found())
    """

    with container(source) as output:
        for _ in range(2):
            assert output.readline() == f"{len(ROWS)}\n"
            assert "No space left on device" in output.readline()
        assert output.readline() == f"{len(ROWS)}\n"
    assert list(spare.iterdir()) == []


@pytest.mark.slow
@outside.needs("namespaces")
def test_server_of_another_container_is_stopped_without_a_signal_to_its_id():
    first = "start_and_fill(1); kill_supervisor_and_watchdog(); print(of_nodes('pid')[0])"
    second = """
        (pid,) = of_nodes("pid")
        workers = [subprocess.Popen(["sleep", "600"]) for _ in range(pid)]
        assert pid in [worker.pid for worker in workers]

        assert rows_found() == len(ROWS)
        wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)
        print([worker.pid for worker in workers if worker.poll() is not None])
    """

    with container(first) as started:
        assert int(started.readline()) > 1
        with container(second) as output:
            assert output.readline() == "[]\n"


@outside.needs("/proc")
def test_id_of_another_process_in_a_pid_file_gets_no_signal():
    start_and_fill(1)
    (server,) = of_nodes("pid")
    folder = _local.folder_of("shop")
    kill_supervisor_and_watchdog()

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        folders.NodeFiles(folder, 0).pid_file.write_text(str(bystander.pid))
        assert rows_found() == len(ROWS)

        # No socket file leads to the server now.
        folder.rename(folder.with_name("deleted"))
        wait_until(lambda: not is_alive(server) or bystander.poll() is not None)
    assert bystander.returncode == 0


def delete_folder():
    folder = _local.folder_of("shop")
    shutil.rmtree(folder.rename(folder.with_name("deleted")))


def wait_until_restored(cache, ids, old_pids):
    wait_until(lambda: of_nodes("id") == ids and not {None, *old_pids} & set(of_nodes("pid")))
    wait_until(lambda: [server.state for server in cache.servers()] == ["live"] * len(ids))
    wait_until_healthy()


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "removed", "ids"), [(1, [], [0, 1]), (2, [0], [1, 2])])
def test_resized_cache_keeps_its_nodes_and_limits_after_its_folder_is_deleted(nodes, removed, ids):
    with open_local("shop", "32MiB", nodes=nodes) as cache:
        with open_local("shop") as operator:
            operator.add_node("16MiB")
            for node in removed:
                operator.remove_node(node)
        wait_until(lambda: [server.id for server in cache.servers()] == ids)
        pids = of_nodes("pid")

        delete_folder()

        wait_until_restored(cache, ids, pids)
        assert (status()[1]["name"], status()[1]["bytes_max"]) == ("shop", 48 << 20)
        assert cache.put_many(ROWS, 1, write_quorum="all") == []
        assert rows_found() == len(ROWS)


@pytest.mark.slow
def test_worker_that_is_first_after_the_deletion_joins_the_restored_fleet(monkeypatch):
    with open_local("shop", nodes=3) as cache:
        pids = of_nodes("pid")
        with monkeypatch.context() as patch:
            patch.setattr(user.User, "restore", lambda _: False)
            delete_folder()
            newcomer = open_local("shop")

        with newcomer:
            wait_until_restored(cache, [0, 1, 2], pids)
            assert cache.put_many(ROWS, 1) == []
            wait_until(lambda: len(newcomer.get_many(ROWS)) == len(ROWS))


@pytest.mark.slow
@outside.needs("/proc")
def test_deleted_lock_file_leaves_one_supervisor_and_the_same_servers():
    start_and_fill(2)
    pids = of_nodes("pid")
    first = pid_of("supervisor.py")
    (_local.folder_of("shop") / folders.SUPERVISOR_LOCK).unlink()

    assert rows_found() == len(ROWS)

    wait_until(lambda: not is_alive(first))
    wait_until_healthy()
    assert of_nodes("pid") == pids


@pytest.mark.slow
@outside.needs("/proc")
@pytest.mark.parametrize(("nodes", "deleted"), [(1, "folder"), (2, "folder"), (1, "pid file")])
def test_starter_ends_unsupervised_servers_whose_files_are_deleted(nodes, deleted):
    folder = _local.folder_of("shop")
    with open_local("shop", nodes=nodes) as cache:
        cache.put("price", 12, 1)
        pids = of_nodes("pid")
        kill_supervisor_and_watchdog()

        # An operator's shell may be in the folder, with the same file open.
        pid_file = folders.NodeFiles(folder, 0).pid_file
        with (
            pid_file.open() as file,
            subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file, cwd=folder) as shell,
        ):
            if deleted == "folder":
                shutil.rmtree(folder)
            else:
                pid_file.unlink()

            with open_local("shop", nodes=nodes) as newcomer:
                wait_until_restored(cache, list(range(nodes)), pids)
                wait_until(lambda: not any(map(is_alive, pids)))
                newcomer.put("price", 13, 2)
                wait_until(lambda: cache.get("price") == (13, 2))
        assert shell.returncode == 0
