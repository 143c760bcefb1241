"""The supervisor of a `Cache.local` server: starts it, restarts it when it dies, and stops it after 10 idle seconds.

It is a separate process because the server must outlive its first user. It runs as a script, with only the standard
library. File locks show who is alive, because the system releases them however a process ends:

  `users`    a shared lock, held by every process that has the cache open
  `keeper`   an exclusive lock, held by the supervisor and inherited by the server

Invariant: a folder has at most one server. On Linux, killing the supervisor also kills the server.
"""

import contextlib
import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

# The files in a server's folder. Processes of different releases share them, so their names must not change.
USERS_LOCK: Final = "users"
SUPERVISOR_LOCK: Final = "keeper"
SETTINGS: Final = "settings"
SOCKET: Final = "socket"
LOG: Final = "log"

BYTES_MAX: Final = 256 << 20
LOG_BYTES_MAX: Final = 1 << 20

# Limits on client buffers, as shares of the server's memory. The largest value is a quarter of it.
# For all clients together. A put counts twice: the server allocates a second query buffer of the value's size.
CLIENTS_PERCENT: Final = 65
# For one client's output: the largest value, and the allocator's rounding.
OUTPUT_PERCENT: Final = 35
# A running client reads its output at once, so it does not stay above this lower limit for long.
OUTPUT_SOFT_PERCENT: Final = 5
OUTPUT_SOFT_SECONDS: Final = 5

# How long an unused server keeps running, so that a restarted program finds its entries.
IDLE_SECONDS: Final = 10.0
POLL_SECONDS: Final = 1.0
START_TIMEOUT_SECONDS: Final = 30.0
# The minimum time between starts of a server that keeps crashing.
RESTART_INTERVAL_SECONDS: Final = 1.0
# Cleaners of temporary folders delete files that have not been touched for days.
TOUCH_INTERVAL_SECONDS: Final = 3600.0


def send_command(path: Path, command: str, *, seconds: float = 1.0) -> str | None:
    """Send an inline command to the server at a socket. Returns the reply, or None if there is none.

    An argument that contains spaces must be in double quotes.
    """
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(seconds)
        connection.connect(str(path))
        connection.sendall(f"{command}\r\n".encode())
        with connection.makefile("rb") as reply:
            first = reply.readline().decode(errors="replace")
            return reply.read(int(first[1:])).decode(errors="replace") if first.startswith("$") else first.strip()
    return None


def is_ready(path: Path) -> bool:
    """Return whether a server listens on the socket and accepts commands."""
    return send_command(path, "PING") == "+PONG"


def limit_clients(path: Path, bytes_max: int) -> None:
    """Limit the memory of client buffers, on a server with `bytes_max` of memory.

    Invalidations queue up for a stopped process, and the server evicts entries to make room for them. At these limits
    it disconnects the process instead.
    """
    hard, soft = (bytes_max * percent // 100 for percent in (OUTPUT_PERCENT, OUTPUT_SOFT_PERCENT))
    send_command(path, f'CONFIG SET client-output-buffer-limit "normal {hard} {soft} {OUTPUT_SOFT_SECONDS}"')
    # Redis 6 refuses this, and has only the limit for each client.
    send_command(path, f"CONFIG SET maxmemory-clients {CLIENTS_PERCENT}%")


def try_lock(file: int, operation: int) -> bool:
    """Take a file lock without blocking. Returns whether that succeeded."""
    try:
        fcntl.flock(file, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def open_lock(path: Path) -> int:
    """Open a lock file. A forked child inherits the descriptor; an executed program does not."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def settings(folder: Path) -> dict[str, Any]:
    """Read a server's settings: `name`, `bytes_max`, and `stays` (keep running without users)."""
    with contextlib.suppress(OSError, ValueError):
        found = json.loads((folder / SETTINGS).read_text(encoding="utf-8"))
        if isinstance(found, dict):
            return found
    return {}


def memory_limit(folder: Path) -> int:
    """Return the bytes that a server may use, according to its settings."""
    return int(settings(folder).get("bytes_max", BYTES_MAX))


class Supervisor:
    """Supervises the server of one folder."""

    def __init__(self, folder: Path, program: str, lock: int) -> None:
        """lock: the supervisor's lock, which the caller has taken. Starts nothing."""
        self.folder, self.program, self.lock = folder, program, lock
        self.socket = folder / SOCKET
        self.users = open_lock(folder / USERS_LOCK)
        self.last_users_mtime = 0
        self.last_used = self.last_touched = time.monotonic()

    def run(self) -> int:
        """Keep the server running until it is unused. Returns the exit code: 1 if the server does not start."""
        while True:
            started = time.monotonic()
            server, exit_pipe = self._start()
            try:
                was_ready = self._watch(server, exit_pipe)
            finally:
                # The server has nothing to persist.
                server.kill()
                server.wait()
                os.close(exit_pipe)
            if not was_ready:
                return 1
            if not self._is_used():
                return 0
            time.sleep(max(0.0, started + RESTART_INTERVAL_SECONDS - time.monotonic()))

    def _start(self) -> tuple["subprocess.Popen[bytes]", int]:
        """Start the server. Returns it, and a pipe that becomes readable when it exits."""
        wanted = memory_limit(self.folder)
        location = [
            "--port",
            "0",
            "--unixsocket",
            str(self.socket),
            "--unixsocketperm",
            "700",
            "--dir",
            str(self.folder),
        ]
        memory = ["--maxmemory", str(wanted), "--maxmemory-policy", "allkeys-lru", "--save", "", "--appendonly", "no"]
        exit_pipe, server_end = os.pipe()
        log_file = self.folder / LOG
        is_long = log_file.exists() and log_file.stat().st_size > LOG_BYTES_MAX
        with log_file.open("wb" if is_long else "ab") as log:
            server = subprocess.Popen(
                [self.program, *location, *memory, "--daemonize", "no"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(self.lock, server_end),
                preexec_fn=_dies_with_parent(),  # noqa: PLW1509 - this process has one thread
            )
        os.close(server_end)
        return server, exit_pipe

    def _watch(self, server: "subprocess.Popen[bytes]", exit_pipe: int) -> bool:
        """Wait until the server exits or should be stopped. Returns whether it ever became ready."""
        started = time.monotonic()
        while not is_ready(self.socket):
            if server.poll() is not None or time.monotonic() - started > START_TIMEOUT_SECONDS:
                return False
            time.sleep(0.005)
        # An option on the command line would stop a server that does not know it from starting.
        limit_clients(self.socket, memory_limit(self.folder))
        file = file_id(self.socket)
        while not select.select([exit_pipe], [], [], POLL_SECONDS)[0]:
            # Clients cannot find a server whose socket file was deleted or replaced.
            if file_id(self.socket) != file or not self._was_used_recently():
                break
            if time.monotonic() - self.last_touched > TOUCH_INTERVAL_SECONDS:
                self.last_touched = time.monotonic()
                # The settings file may be replaced concurrently.
                with contextlib.suppress(OSError):
                    for path in (self.folder.parent, self.folder, *self.folder.iterdir()):
                        os.utime(path)
        return True

    def _was_used_recently(self) -> bool:
        """Return whether the server is in use, or was within the last IDLE_SECONDS."""
        now, users_mtime = time.monotonic(), os.fstat(self.users).st_mtime_ns
        if self._is_used() or users_mtime != self.last_users_mtime:
            self.last_users_mtime, self.last_used = users_mtime, now
        if now - self.last_used > IDLE_SECONDS:
            return False
        fcntl.flock(self.users, fcntl.LOCK_UN)
        return True

    def _is_used(self) -> bool:
        """Return whether a user holds the `users` lock or is connected, or the settings keep the server running.

        If not, this process keeps the lock. A new user then waits until it has exited, and starts a new server.
        """
        if file_id(self.folder / SUPERVISOR_LOCK) != file_id(self.lock):
            # The folder was deleted. A new one may exist, with another server.
            return False
        if not try_lock(self.users, fcntl.LOCK_EX):
            return True
        if settings(self.folder).get("stays") is True or count_clients(self.socket) > 0:
            fcntl.flock(self.users, fcntl.LOCK_UN)
            return True
        return False


def count_clients(path: Path) -> int:
    """Count the caches that are connected to a server. Monitoring connections, such as this one, do not count."""
    # Each cache has one connection with this name, and may have another that receives invalidations.
    return (send_command(path, "CLIENT LIST") or "").count(" name=dccache ")


def file_id(file: int | Path) -> tuple[int, int] | None:
    """Return the device and inode of a file, or None if it does not exist."""
    try:
        found = os.fstat(file) if isinstance(file, int) else file.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _dies_with_parent() -> Callable[[], None] | None:
    """Return a function that makes a child be killed when this process dies, or None where that is unsupported."""
    if sys.platform != "linux":
        return None
    try:
        import ctypes

        library = ctypes.CDLL(None)
    except (ImportError, OSError):
        return None
    pr_set_pdeathsig = 1
    return lambda: library.prctl(pr_set_pdeathsig, signal.SIGKILL, 0, 0, 0)


def main(folder: Path, program: str) -> int:
    """Start a supervisor in the background. Returns the exit code once the server is ready or has failed to start."""
    lock = open_lock(folder / SUPERVISOR_LOCK)
    while not try_lock(lock, fcntl.LOCK_EX):
        # Another supervisor is starting the server, or has started it.
        if is_ready(folder / SOCKET):
            return 0
        time.sleep(0.005)
    child = os.fork()
    if child == 0:
        # Unblock signals that the parent process had blocked. SIGTERM then stops the server too.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        return Supervisor(folder, program, lock).run()
    while not is_ready(folder / SOCKET):
        if os.waitpid(child, os.WNOHANG) != (0, 0):
            return 1
        time.sleep(0.005)
    return 0


if __name__ == "__main__":
    # Leave the caller's session, so that signals such as Ctrl-C do not reach the server. A group leader cannot.
    if os.getpgrp() != os.getpid():
        os.setsid()
    # Keep neither the caller's files nor its working directory in use.
    os.closerange(3, min(os.sysconf("SC_OPEN_MAX"), 1 << 20))
    arguments = Path(sys.argv[1]).absolute(), str(Path(sys.argv[2]).absolute())
    os.chdir("/")
    sys.exit(main(*arguments))
