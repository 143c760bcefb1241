"""The background work of a local cache grows neither with past prefixes nor with the number of workers."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import Cache, _local
from distributed_consistent_cache._local import control, folders, logs, repair
from support import outside
from support.connecting import open_local
from support.helpers import wait_until

from .processes import ROWS, kill_server, of_nodes, paused, rows_found, start_and_fill, wait_until_healthy

pytestmark = outside.needs("server")

PREFIXES = [f"job-{number}:" for number in range(repair.CLIENTS_MAX + 2)]


def send(node, command):
    return control.send_command(folders.NodeFiles(_local.folder_of("shop"), node).socket, command, seconds=30)


@pytest.fixture
def spawned(monkeypatch):
    """The programs that this process starts."""
    programs = []
    spawn = os.posix_spawn
    monkeypatch.setattr(os, "posix_spawn", lambda *args, **kwargs: programs.append(args[1]) or spawn(*args, **kwargs))
    return programs


@pytest.mark.slow
def test_past_prefixes_are_refilled_and_moved_but_keep_no_connections():
    start_and_fill(2, PREFIXES)

    kill_server(0)
    wait_until_healthy()
    assert send(1, "FLUSHALL") == "+OK"
    wait_until_healthy()
    wait_until(lambda: len(send(1, "CLIENT LIST").splitlines()) <= repair.IDLE_CLIENTS_MAX + 1)

    with open_local("shop") as cache:
        cache.remove_node(0)
    wait_until(lambda: of_nodes("id") == [1])
    assert {rows_found(prefix) for prefix in PREFIXES} == {len(ROWS)}


@pytest.mark.slow
def test_worker_starts_no_process_when_a_server_stalls(spawned):
    with open_local("shop", nodes=2), Cache.local("shop", timeout=0.5, connect_timeout=60) as cache:
        spawned.clear()
        events = []
        cache.on_event(events.append)
        wait_until(lambda: cache.servers()[1].state == "live")

        with paused(of_nodes("pid")[1]):
            wait_until(lambda: any(event.kind == "server_down" for event in events))
            wait_until(lambda: all(thread.name != "cache-local" for thread in threading.enumerate()))

    assert spawned == []


def test_new_worker_waits_for_a_stalled_server_without_starting_a_process(spawned, monkeypatch):
    start_and_fill(1)
    (pid,) = of_nodes("pid")
    spawned.clear()
    answers = []
    is_running = control.is_running
    monkeypatch.setattr(control, "is_running", lambda folder: answers.append(is_running(folder)) or answers[-1])

    with ThreadPoolExecutor() as pool, paused(pid):
        found = pool.submit(rows_found)
        wait_until(lambda: False in answers)

    assert (found.result(), spawned) == (len(ROWS), [])


def test_log_is_limited_while_no_process_starts():
    with open_local("shop"):
        folder = _local.folder_of("shop")
        logs.write(folder, "x" * logs.LOG_BYTES_MAX)

        assert control.apply_faults(folder)
        assert (folder / folders.LOG).stat().st_size < logs.LOG_BYTES_MAX
