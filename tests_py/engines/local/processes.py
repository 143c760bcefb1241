"""The processes behind the local cache "shop", as an operator sees them."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from distributed_consistent_cache import _local
from distributed_consistent_cache._cli.local import look
from support.connecting import open_local
from support.helpers import wait_until
from support.in_process import dccache

ROWS = {f"row:{number}": number for number in range(200)}


def of_nodes(field):
    """A field of `dccache local status` for each node."""
    return [node[field] for node in look(_local.folder_of("shop")).get("nodes", [])]


def status():
    """The exit code and the JSON of `dccache local status`."""
    done = dccache("local", "status", "shop", "--json")
    return done.returncode, json.loads(done.stdout)


def wait_until_healthy():
    wait_until(lambda: status()[0] == 0)


def start_and_fill(nodes, prefixes=("dcc:",)):
    """Start servers that keep running, and leave ROWS on them under each prefix, and no client."""
    assert dccache("local", "start", "shop", "--nodes", str(nodes)).returncode == 0
    for prefix in prefixes:
        with open_local("shop", prefix=prefix) as cache:
            assert cache.put_many(ROWS, 1, write_quorum="all") == []


def rows_found(prefix="dcc:"):
    with open_local("shop", prefix=prefix) as cache:
        return len(cache.get_many(ROWS))


def pids_of(script, folder=None):
    """The processes that run `supervisor.py` or `watchdog.py` for the cache. Needs /proc."""
    wanted = f"/{script}\0{folder or _local.folder_of('shop')}\0".encode()
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if wanted in (process / "cmdline").read_bytes():
                pids.append(int(process.name))
    return pids


def pid_of(script):
    """The one process that runs a script. A launcher or a fork has the same command for a moment."""
    pids = []

    def is_alone():
        pids[:] = pids_of(script)
        return len(pids) == 1

    wait_until(is_alone)
    return pids[0]


def is_alive(pid):
    """An orphan stays a zombie in a container whose first process collects none. Needs /proc."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def kill_server(node):
    """Kill a node's server, and wait for its successor."""
    pid = of_nodes("pid")[node]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: of_nodes("pid")[node] not in {pid, None})


def kill_and_wait_for_successor(script, number=signal.SIGKILL):
    pid = pid_of(script)
    os.kill(pid, number)
    wait_until(lambda: pid_of(script) != pid)


@contextlib.contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def kill_supervisor_and_watchdog():
    watchdog = pid_of("watchdog.py")
    pids = [pid_of("supervisor.py"), watchdog]
    os.kill(watchdog, signal.SIGSTOP)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(map(is_alive, pids)))


def run_worker(code, *, setup="pass", url="local://shop", **variables):
    """Open `cache` in a new process with these environment variables, and run code. Returns its output or its error."""
    program = (
        f"import os, sys\nfrom distributed_consistent_cache import Cache, CacheError\n{setup}\n"
        f"try: cache = Cache.from_url({url!r}, timeout=20)\n"
        f"except CacheError as error: print(error)\nelse: {code}"
    )
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    return subprocess.check_output([sys.executable, "-c", program], env=environment, text=True, timeout=120).strip()


def write_script(path, body):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return str(path)


def copy_package(release):
    """Install the package in a folder for PYTHONPATH. The extension module is only linked."""

    def copy(source, target):
        (os.symlink if source.endswith(".so") else shutil.copy2)(source, target)

    package = Path(_local.__file__).parents[1]
    return shutil.copytree(package, release / package.name, copy_function=copy)


def log_text():
    return (_local.folder_of("shop") / "log").read_text()
