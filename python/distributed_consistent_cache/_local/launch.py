"""Starts the supervisor of a local cache from a worker, and explains why if that fails.

Invariant: a worker starts no process while a supervisor is alive.
"""

import contextlib
import io
import os
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

from .._base.text import escape_text
from .._core import CacheError
from .._runtime.green import sleep, unpatched
from . import control, installations, logs
from .installations import Installation

# The supervisor gives up first, because it knows the reason.
TIMEOUT_SECONDS: Final = control.START_TIMEOUT_SECONDS + 5.0
OUTPUT_BYTES_MAX: Final = 1 << 16

# They instrument or tune the worker, and may name files of its release.
WORKER_VARIABLES: Final = {"LD_PRELOAD", "LD_AUDIT", "DYLD_INSERT_LIBRARIES", "MALLOC_CONF", "JE_MALLOC_CONF"}

PYTHON_NAME: Final = f"python{sys.version_info.major}.{sys.version_info.minor}{sys.abiflags}"
MODULE: Final = Path(__file__).absolute()

HOW_TO_INSTALL: Final = (
    "there is no Valkey or Redis server on this machine: install valkey-server or redis-server (`apt install "
    "redis-server`, `conda install -c conda-forge valkey-server`), or `pip install "
    "'distributed-consistent-cache[local]'`"
)
FROZEN: Final = (
    "a frozen program has no Python interpreter to supervise the servers: start them with `dccache local start NAME`, "
    "or use memory:// or the URL of a server"
)


class _Outcome(NamedTuple):
    # False also if a handler of SIGCHLD has taken the exit code.
    has_succeeded: bool
    # The last lines of its standard error.
    output: str


def ensure_supervised(folder: Path, server: str | None) -> None:
    """Start a supervisor unless there is one, and wait for its servers. The caller holds the change lock.

    server: this worker's server program. Raises CacheError or OSError.
    """
    own = _own_installation(server)
    installations.record(folder, own)
    if control.is_supervised(folder):
        return

    servers = installations.servers(folder, own)
    if not installations.commands(folder, own, "supervisor"):
        own = own._replace(python=_search_python())
    commands = installations.commands(folder, own, "supervisor")
    if not commands:
        raise error("this package's files have been deleted since it was imported: restart the program")
    if not servers:
        raise error(HOW_TO_INSTALL)

    outcome = _run([*commands[0], str(folder), servers[0]])
    if not (outcome.has_succeeded or control.is_running(folder)):
        reason = outcome.output or f"{commands[0][0]} ended without starting the supervisor"
        raise error(reason + logs.mention(folder))


def ensure_running(folder: Path, server: str | None) -> None:
    """Like `ensure_supervised`, but also wait while a running supervisor has no server that answers."""
    deadline = time.monotonic() + control.START_TIMEOUT_SECONDS
    while True:
        ensure_supervised(folder, server)
        if control.is_running(folder):
            return

        if time.monotonic() > deadline:
            reason = f"the server did not respond within {control.START_TIMEOUT_SECONDS:g} seconds"
            raise error(reason + logs.mention(folder))
        sleep(0.02)


def error(reason: str) -> CacheError:
    """Return the error for a local cache that cannot be opened."""
    return CacheError(f"no local server: {escape_text(reason)}; nothing was connected")


def _own_installation(server: str | None) -> Installation:
    # Not `sys.executable`: in a program that embeds Python, that is the program or any `python3` on the PATH.
    python = shutil.which(f"{sys.base_exec_prefix}/bin/{PYTHON_NAME}")
    return Installation(python or "", str(MODULE), str(Path(server).absolute()) if server else "")


def _search_python() -> str:
    """Find an interpreter that can import this package. The result is empty if the package is gone."""
    if getattr(sys, "frozen", False) or "__compiled__" in globals():
        raise error(FROZEN)
    if not MODULE.exists():
        return ""

    check = (
        f"import sys; assert sys.version_info >= (3, 11); sys.path.append(sys.argv[1]); import {__name__}; "
        "sys.stderr.write('usable')"
    )
    current = [sys.executable] if Path(sys.executable or "").name.startswith("python") else []
    for candidate in (*current, f"{sys.prefix}/bin/python", PYTHON_NAME, "python3"):
        python = shutil.which(candidate)
        if python and _run([python, "-I", "-S", "-c", check, str(MODULE.parents[2])]).output.endswith("usable"):
            return python
    raise error(f"no Python interpreter that can supervise the servers was found: put {PYTHON_NAME} on the PATH")


def _run(command: list[str]) -> _Outcome:
    """Run a program.

    Ctrl-C is blocked in it, and it must start its own session: `posix_spawn` cannot do that on conda's Python. This
    does not use `subprocess`, which works only on the main thread under gevent.
    """
    environment = {name: value for name, value in os.environ.items() if name not in WORKER_VARIABLES}
    spawn = unpatched("os", "posix_spawn")

    reader, writer = os.pipe()
    with io.FileIO(reader) as output, io.FileIO(writer, "w"):
        os.set_blocking(reader, False)
        devnull = [(os.POSIX_SPAWN_OPEN, descriptor, os.devnull, os.O_RDWR, 0) for descriptor in range(2)]
        actions = [(os.POSIX_SPAWN_DUP2, writer, 2), *devnull]

        pid = spawn(command[0], command, environment, file_actions=actions, setsigmask=[signal.SIGINT])
        has_succeeded = _wait_for(pid)
        return _Outcome(has_succeeded, logs.ending_of(output.read(OUTPUT_BYTES_MAX) or b""))


def _wait_for(pid: int) -> bool:
    """Return whether a child is known to have succeeded. It is killed if the wait ends early."""
    wait = unpatched("os", "waitpid")
    deadline = time.monotonic() + TIMEOUT_SECONDS
    try:
        while time.monotonic() < deadline:
            ended_pid, status = wait(pid, os.WNOHANG)
            if ended_pid != 0:
                return bool(status == 0)
            sleep(0.002)
        raise error(f"the supervisor did not respond within {TIMEOUT_SECONDS:g} seconds")
    except ChildProcessError:
        return False
    except BaseException:
        # The id is the child's only until it is collected, which a handler of SIGCHLD may have done.
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            if wait(pid, os.WNOHANG)[0] == 0:
                os.kill(pid, signal.SIGKILL)
                wait(pid, 0)
        raise
