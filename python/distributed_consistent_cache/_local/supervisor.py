"""The supervisor of a `Cache.local`: starts its servers, restarts one that dies, and stops them after 10 idle seconds.

It is a separate process because the servers must outlive their first user. It runs as a script, and workers of earlier
releases start it by this file's name. The modules that it imports use only the standard library. It and its child,
`watchdog.py`, replace each other.

Invariant: a node has at most one server. The servers outlive a supervisor that dies, and the next one adopts them.
"""

import contextlib
import fcntl
import os
import resource
import select
import signal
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

from . import control, installations, logs
from .control import START_TIMEOUT_SECONDS, is_kept_or_connected, is_running, is_supervised, send_command
from .folders import (
    CONTROL,
    KILLED,
    LAYOUT,
    LOG,
    MEMBERS,
    RUNNING_LOCK,
    SUPERVISOR_LOCK,
    USERS_LOCK,
    NodeFiles,
    nodes_of,
    read_json,
)
from .installations import Installation
from .locks import file_id, is_held_exclusively, open_lock, try_lock
from .processes import Adopted, Child, end_lost_servers
from .server import Server, start_server

# How long an unused server keeps running, so that a restarted program finds its entries.
IDLE_SECONDS: Final = 10.0
POLL_SECONDS: Final = 1.0
# The minimum time between starts of a server that keeps crashing.
RESTART_INTERVAL_SECONDS: Final = 1.0
# Cleaners of temporary folders delete files that have not been touched for days.
TOUCH_INTERVAL_SECONDS: Final = 3600.0

DELETED: Final = "its program has been deleted: open the cache from an installation that has one"


class Supervisor:
    """Supervises the servers of one folder."""

    def __init__(self, folder: Path, program: str, running_lock: int, lock: int) -> None:
        """The caller has taken `running_lock` and the supervisor's `lock`. Starts nothing."""
        self.folder = folder
        self.installation = Installation(sys.executable, __file__, program)
        self.lock = lock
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
        # Why a node's server did not start, until it does.
        self.failures: dict[int, str] = {}
        # After each failure, the next of the installed programs gets its turn.
        self.failed_rounds = 0

        self.watchdog_failure: str | None = None
        self.watchdog: Child | None = None
        self.next_watchdog_start = 0.0

        self.control = control.listen(self.folder / CONTROL)

    def run(self) -> int:
        """Keep the servers running until they are unused. Returns the exit code: 1 if one does not start at first.

        After an unexpected exception they keep running, as after any other death of this process.
        """
        end_lost_servers(self.folder)
        self._adopt()
        has_entries = bool(self.servers)
        if not (self._start_missing() or has_entries):
            self._stop()
            print(next(iter(self.failures.values())), file=sys.stderr)
            return 1

        # The starter reads the standard error only until now.
        with contextlib.suppress(OSError), (self.folder / LOG).open("ab") as log:
            os.dup2(log.fileno(), sys.stderr.fileno())

        self._keep_watchdog()
        while self._step():
            if self._is_replaced():
                return 0
            self._keep_watchdog()
            self._touch_files()

        self._stop()
        return 0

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
            logs.write(self.folder, f"the watchdog has ended with status {self.watchdog.process.returncode}")
            self.watchdog = None
        if self.watchdog is not None or time.monotonic() < self.next_watchdog_start:
            return

        self.next_watchdog_start = time.monotonic() + RESTART_INTERVAL_SECONDS
        try:
            self.watchdog = self._start_watchdog()
            self.watchdog_failure = None
        except (OSError, subprocess.SubprocessError) as error:
            failure = f"the watchdog failed to start: {error}"
            if failure != self.watchdog_failure:
                logs.write(self.folder, failure)
            self.watchdog_failure = failure

    def _start_watchdog(self) -> Child:
        commands = installations.commands(self.folder, self.installation, "watchdog")
        if not commands:
            raise FileNotFoundError(DELETED)

        arguments = [str(self.folder), self.installation.server, str(os.getpid()), str(self.running_lock)]
        return Child(self.folder, [*commands[0], *arguments], [self.running_lock, self.layout_lock])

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
            self.control = control.listen(self.folder / CONTROL)
        return self._reconcile() and self._was_used_recently()

    def _has_folder(self) -> bool:
        """Return False if the folder was deleted. A new one may exist, with other servers."""
        return file_id(self.folder / RUNNING_LOCK) == file_id(self.running_lock)

    def _is_replaced(self) -> bool:
        """Return whether another supervisor has taken over the servers, because this one's lock file was deleted."""
        path = self.folder / SUPERVISOR_LOCK
        return file_id(path) != file_id(self.lock) and is_held_exclusively(path) and self._has_folder()

    def _handle_command(self) -> bool:
        """Answer one client of the control socket. Returns whether to keep running."""
        with self.control.accept()[0] as connection:
            command = control.receive_command(connection)
            is_stopped = command == "STOP" and not self._is_used()
            keeps_running = not is_stopped and self._reconcile()

            if not keeps_running:
                control.send_reply(connection, "+STOPPING")
            else:
                control.send_reply(connection, self._health() if command == control.CHECK else "+OK")
        return keeps_running

    def _health(self) -> str:
        failures = [self.failures.get(node.number) for node in self._missing_nodes()]
        return next((f"-{failure}" for failure in (*failures, self.watchdog_failure) if failure), control.WELL)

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
                self.servers.pop(node).kill()
            elif server.is_lost():
                logs.write(self.folder, f"the server of node {node} has ended, or has lost its socket")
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

        logs.limit_size(self.folder)
        if not due:
            return True

        for node in due:
            self.next_start[node] = now + RESTART_INTERVAL_SECONDS
            self.failures.pop(node, None)

        program = self._choose_program()
        reasons = dict.fromkeys(due, DELETED) if program is None else self._start_servers(due, program)
        for node, reason in reasons.items():
            self.failures[node] = f"{program or 'the server'} failed to start for node {node}: {reason}"
            logs.write(self.folder, self.failures[node])

        self.failed_rounds += bool(reasons)
        return not reasons

    def _choose_program(self) -> str | None:
        programs = installations.servers(self.folder, self.installation)
        return programs[self.failed_rounds % len(programs)] if programs else installations.server_on_path()

    def _start_servers(self, due: dict[int, NodeFiles], program: str) -> dict[int, str]:
        """Start servers, and wait until they are ready. Returns the reason for each node whose server is not."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        children = {}
        reasons = {}
        for node, files in due.items():
            try:
                children[node] = start_server(files, program, [self.running_lock, self.layout_lock])
            except (OSError, subprocess.SubprocessError) as error:
                reasons[node] = getattr(error, "strerror", None) or str(error)

        for node, child in children.items():
            server = Server(due[node], child)
            if server.wait_until_ready(deadline):
                self.servers[node] = server
                continue

            silence = "" if child.has_exited() else f"no answer within {START_TIMEOUT_SECONDS:g} seconds: "
            child.kill()
            reasons[node] = silence + child.describe_exit()
        return reasons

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
        return Supervisor(folder, program, running_lock, lock).run()

    while send_command(folder / CONTROL, "PING", seconds=START_TIMEOUT_SECONDS) != "+OK":
        if os.waitpid(child, os.WNOHANG) != (0, 0):
            return 1
        time.sleep(0.005)
    return 0


def detach_from_starter() -> None:
    """Undo what this process has inherited from a worker, and would pass on to the servers."""
    # Leave its session, so that signals such as Ctrl-C do not reach the server. A group leader cannot.
    if os.getpgrp() != os.getpid():
        os.setsid()

    # Keep neither its files nor its working directory in use.
    os.closerange(3, min(os.sysconf("SC_OPEN_MAX"), 1 << 20))
    os.chdir("/")
    os.umask(0o077)

    # While SIGCHLD is ignored, the id of a child that has ended can be reused at once.
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)

    # A soft limit that suits one job would end a server that runs for months.
    for limit in (resource.RLIMIT_CPU, resource.RLIMIT_AS, resource.RLIMIT_DATA, resource.RLIMIT_FSIZE):
        with contextlib.suppress(OSError, ValueError):
            _, hard = resource.getrlimit(limit)
            resource.setrlimit(limit, (hard, hard))

    # Some servers exit if their locale is not installed.
    os.environ["LC_ALL"] = "C"


if __name__ == "__main__":
    arguments = Path(sys.argv[1]).absolute(), str(Path(sys.argv[2]).absolute())
    detach_from_starter()
    try:
        sys.exit(main(*arguments))
    except OSError as error:
        sys.exit(f"the supervisor has failed: {error.strerror or error}")
