"""The supervisor of a `Cache.local`: starts its servers, restarts one that dies, and stops them after 10 idle seconds.

It is a separate process because the servers must outlive their first user. It runs as a script, and workers of earlier
releases start it by this file's name. The modules that it imports use only the standard library. It and its child,
`watchdog.py`, replace each other.

Invariant: a node has at most one server. The servers outlive a supervisor that dies, and the next one adopts them.
"""

import contextlib
import fcntl
import os
import select
import signal
import socket
import subprocess
import sys
import time
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Final

if __name__ == "__main__":
    # Import this folder's modules without the package, which would load the extension module.
    __spec__ = ModuleSpec(__name__, None, is_package=True)
    __path__ = [str(Path(__file__).absolute().parent)]

from .control import START_TIMEOUT_SECONDS, apply_faults, is_kept_or_connected, is_running, is_supervised
from .folders import (
    CONTROL,
    KILLED,
    LAYOUT,
    MEMBERS,
    RUNNING_LOCK,
    SUPERVISOR_LOCK,
    USERS_LOCK,
    NodeFiles,
    nodes_of,
    read_json,
)
from .locks import file_id, open_lock, try_lock
from .processes import Adopted, Child
from .server import Server

# How long an unused server keeps running, so that a restarted program finds its entries.
IDLE_SECONDS: Final = 10.0
POLL_SECONDS: Final = 1.0
# The minimum time between starts of a server that keeps crashing.
RESTART_INTERVAL_SECONDS: Final = 1.0
# Cleaners of temporary folders delete files that have not been touched for days.
TOUCH_INTERVAL_SECONDS: Final = 3600.0


class Supervisor:
    """Supervises the servers of one folder."""

    def __init__(self, folder: Path, program: str, running_lock: int) -> None:
        """The caller has taken `running_lock` and the supervisor's lock. Starts nothing."""
        self.folder = folder
        self.program = program
        self.running_lock = running_lock
        self.users = open_lock(folder / USERS_LOCK)
        self.last_users_mtime = 0
        self.last_used = self.last_touched = time.monotonic()

        self.layout_lock = open_lock(folder / LAYOUT)
        fcntl.flock(self.layout_lock, fcntl.LOCK_SH)
        self.nodes = nodes_of(folder)
        # By node number.
        self.servers: dict[int, Server] = {}
        # The earliest time at which a node's server may start again.
        self.next_start: dict[int, float] = {}

        self.watchdog: Child | None = None
        self.next_watchdog_start = 0.0

        self._listen()

    def run(self) -> int:
        """Keep the servers running until they are unused. Returns the exit code: 1 if one does not start at first.

        After an unexpected exception they keep running, as after any other death of this process.
        """
        self._adopt()
        has_entries = bool(self.servers)
        is_started = self._start_missing() or has_entries

        if is_started:
            self._keep_watchdog()
            while self._step():
                self._keep_watchdog()
                self._touch_files()

        self._stop()
        return 0 if is_started else 1

    def _adopt(self) -> None:
        """Take over the servers of a supervisor that has died. `_reconcile` stops those that are no longer members."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        for path in self.folder.glob("pid-[0-9][0-9]"):
            files = NodeFiles(self.folder, int(path.name.removeprefix("pid-")))
            process = Adopted.find(files)
            if process is None:
                continue

            server = Server(files, process)
            if server.wait_until_ready(deadline):
                self.servers[files.number] = server
            else:
                server.kill()

    def _keep_watchdog(self) -> None:
        if self.watchdog is not None and self.watchdog.has_exited():
            self.watchdog.kill()
            self.watchdog = None
        if self.watchdog is not None or time.monotonic() < self.next_watchdog_start:
            return

        self.next_watchdog_start = time.monotonic() + RESTART_INTERVAL_SECONDS
        script = Path(__file__).with_name("watchdog.py")
        arguments = [str(self.folder), self.program, str(os.getpid()), str(self.running_lock)]
        with contextlib.suppress(OSError):
            command = [sys.executable, "-I", "-S", str(script), *arguments]
            self.watchdog = Child(self.folder, command, [self.running_lock, self.layout_lock])

    def _stop(self) -> None:
        # First, or it would start another supervisor.
        if self.watchdog is not None:
            self.watchdog.kill()
        for server in self.servers.values():
            server.kill()

        if self._has_folder() and not self._is_used():
            (self.folder / MEMBERS).unlink(missing_ok=True)

        # A new user waits for the `users` lock, and must then find the layout free.
        self.control.close()
        os.close(self.layout_lock)

    def _listen(self) -> None:
        path = self.folder / CONTROL
        path.unlink(missing_ok=True)

        self.control = socket.socket(socket.AF_UNIX)
        self.control.bind(str(path))
        path.chmod(0o700)
        self.control.listen()

    def _step(self) -> bool:
        """Wait for a command, a server's exit or a timer, and react. Returns whether to keep running."""
        restarts = [self.next_start.get(node.number, 0.0) - time.monotonic() for node in self._missing_nodes()]
        seconds = max(0.0, min([POLL_SECONDS, *restarts]))
        # The exit of an adopted server is noticed by the timer.
        processes = [self.watchdog, *(server.process for server in self.servers.values())]
        exit_pipes = [process.exit_pipe for process in processes if isinstance(process, Child)]
        readable = select.select([self.control.fileno(), *exit_pipes], [], [], seconds)[0]

        if not self._has_folder():
            return False

        if self.control.fileno() in readable:
            return self._handle_command() and self._was_used_recently()

        if not (self.folder / CONTROL).exists():
            self.control.close()
            self._listen()
        return self._reconcile() and self._was_used_recently()

    def _has_folder(self) -> bool:
        """Return False if the folder was deleted. A new one may exist, with other servers."""
        return file_id(self.folder / RUNNING_LOCK) == file_id(self.running_lock)

    def _handle_command(self) -> bool:
        """Answer one client of the control socket. Returns whether to keep running."""
        with self.control.accept()[0] as connection:
            connection.settimeout(POLL_SECONDS)
            command = b""
            with contextlib.suppress(OSError):
                command = connection.recv(64).strip()

            is_stopped = command == b"STOP" and not self._is_used()
            keeps_running = not is_stopped and self._reconcile()

            with contextlib.suppress(OSError):
                connection.sendall(b"+OK\r\n" if keeps_running else b"+STOPPING\r\n")
        return keeps_running

    def _reconcile(self) -> bool:
        """Make the servers match the members and the fault files. Returns whether to keep running."""
        # Without the layout file, the members are unknown. A user writes it again.
        if read_json(self.folder / LAYOUT):
            self.nodes = nodes_of(self.folder)
        members = {node.number for node in self.nodes}

        for node, server in list(self.servers.items()):
            fault = server.files.fault()
            is_unwanted = fault == KILLED or node not in members
            if is_unwanted:
                # It has not crashed, so `recover_node` and `add_node` need not wait.
                self.next_start.pop(node, None)

            if is_unwanted or server.is_lost():
                self.servers.pop(node).kill()
            else:
                server.set_reachable(is_reachable=fault is None)

        if not self.servers and not self._is_used():
            return False

        # A server that does not start must not cost the others their entries. With none left, the users try again.
        return self._start_missing() or bool(self.servers)

    def _missing_nodes(self) -> list[NodeFiles]:
        return [node for node in self.nodes if node.number not in self.servers and node.fault() is None]

    def _start_missing(self) -> bool:
        """Start the servers that are due, all at once. Returns False if one does not start."""
        now = time.monotonic()
        due = {node.number: node for node in self._missing_nodes() if self.next_start.get(node.number, 0.0) <= now}

        for node, files in due.items():
            self.next_start[node] = now + RESTART_INTERVAL_SECONDS
            with contextlib.suppress(OSError, subprocess.SubprocessError):
                self.servers[node] = Server.start(files, self.program, [self.running_lock, self.layout_lock])

        for node in due:
            if node in self.servers and not self.servers[node].wait_until_ready(now + START_TIMEOUT_SECONDS):
                self.servers.pop(node).kill()

        return all(node in self.servers for node in due)

    def _touch_files(self) -> None:
        if time.monotonic() - self.last_touched < TOUCH_INTERVAL_SECONDS:
            return

        self.last_touched = time.monotonic()
        # The settings file may be replaced concurrently.
        with contextlib.suppress(OSError):
            for path in (self.folder.parent, self.folder, *self.folder.iterdir()):
                os.utime(path)

    def _was_used_recently(self) -> bool:
        """Return whether the server is in use, or was within the last IDLE_SECONDS."""
        now = time.monotonic()
        users_mtime = os.fstat(self.users).st_mtime_ns
        if self._is_used() or users_mtime != self.last_users_mtime:
            self.last_users_mtime = users_mtime
            self.last_used = now

        if now - self.last_used > IDLE_SECONDS:
            return False
        fcntl.flock(self.users, fcntl.LOCK_UN)
        return True

    def _is_used(self) -> bool:
        """Return whether a user holds the `users` lock or is connected, or the settings keep the server running.

        If not, this process keeps the lock. A new user then waits until it has exited, and starts a new server.
        """
        if not try_lock(self.users, fcntl.LOCK_EX):
            return True
        if is_kept_or_connected(self.folder):
            fcntl.flock(self.users, fcntl.LOCK_UN)
            return True
        return False


def main(folder: Path, program: str) -> int:
    """Start a supervisor in the background. Returns the exit code once its servers are ready or one has failed."""
    running_lock = open_lock(folder / RUNNING_LOCK)
    lock = open_lock(folder / SUPERVISOR_LOCK)
    while not (try_lock(running_lock, fcntl.LOCK_SH) and try_lock(lock, fcntl.LOCK_EX)):
        fcntl.flock(running_lock, fcntl.LOCK_UN)
        # Another supervisor is starting the servers, or has started them.
        if is_running(folder) and is_supervised(folder):
            return 0
        time.sleep(0.005)

    child = os.fork()
    if child == 0:
        # Unblock signals that the parent process had blocked.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        return Supervisor(folder, program, running_lock).run()

    while not apply_faults(folder):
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
