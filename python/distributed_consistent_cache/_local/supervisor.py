"""The supervisor of a `Cache.local`: starts its servers, restarts one that dies, and stops them after 10 idle seconds.

It is a separate process because the servers must outlive their first user. It runs as a script, with only the standard
library, and workers of earlier releases start it by this file's name. It and its child, `watchdog.py`, replace each
other. File locks show who is alive, because the system releases them however a process ends:

  `users`       a shared lock, held by every process that has the cache open
  `supervisor`  an exclusive lock, held by the supervisor
  `pid-NN`      an exclusive lock, held by the server whose process id is in the file
  `keeper`      a shared lock, held by the supervisor, the watchdog and the servers. A supervisor of an earlier release
                needs it exclusively, so the two kinds never run together
  `layout`      the numbers of nodes and replicas, valid while any of these processes holds its shared lock

`fail_node` leaves a fault file, which tells a failed server from a crashed one and survives the supervisor.

Invariant: a node has at most one server. The servers outlive a supervisor that dies, and the next one adopts them.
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
from pathlib import Path
from typing import Any, Final, NamedTuple

# The files in a server's folder. Processes of different releases share them, so their names must not change.
USERS_LOCK: Final = "users"
RUNNING_LOCK: Final = "keeper"
SUPERVISOR_LOCK: Final = "supervisor"
SETTINGS: Final = "settings"
SOCKET: Final = "socket"
LOG: Final = "log"
LAYOUT: Final = "layout"
# The nodes after `add_node` or `remove_node`.
MEMBERS: Final = "members"
CHANGE_LOCK: Final = "change"
# The supervisor's socket. It answers any line once the servers match the files. STOP ends it, if it is unused.
CONTROL: Final = "ctl"

# The contents of a fault file.
KILLED: Final = "killed"
CUT_OFF: Final = "cut off"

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
            first_line = reply.readline().decode(errors="replace")
            if not first_line.startswith("$"):
                return first_line.strip()

            bulk_length = int(first_line[1:])
            return reply.read(bulk_length).decode(errors="replace")
    return None


def is_ready(path: Path) -> bool:
    """Return whether a server listens on the socket and accepts commands."""
    return send_command(path, "PING") == "+PONG"


def limit_clients(path: Path, bytes_max: int) -> None:
    """Limit the memory of client buffers, on a server with `bytes_max` of memory.

    Invalidations queue up for a stopped process, and the server evicts entries to make room for them. At these limits
    it disconnects the process instead.
    """
    hard = bytes_max * OUTPUT_PERCENT // 100
    soft = bytes_max * OUTPUT_SOFT_PERCENT // 100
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


def is_held_exclusively(path: Path) -> bool:
    """Return whether a process has an exclusive lock on a file. Creates no file, and two checks cannot collide."""
    try:
        with path.open("rb") as file:
            if not try_lock(file.fileno(), fcntl.LOCK_SH):
                return True
            # Closing is not enough if another thread has just forked.
            fcntl.flock(file, fcntl.LOCK_UN)
    except FileNotFoundError:
        pass
    return False


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object. It is empty if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        found = json.loads(path.read_text(encoding="utf-8"))
        if isinstance(found, dict):
            return found
    return {}


def settings(folder: Path) -> dict[str, Any]:
    """Read a cache's settings: `name`, `bytes_max` of each server, and `stays` (keep running without users)."""
    return read_json(folder / SETTINGS)


class Members(NamedTuple):
    """The numbers of the nodes that have a server."""

    staying: list[int]
    # Their servers run until their keys have moved.
    leaving: list[int]
    # The memory of nodes that were added with their own, by their numbers as text.
    capacities: dict[str, int]
    # Whether `add_node` or `remove_node` has been called.
    is_resized: bool

    @property
    def running(self) -> list[int]:
        """The staying and the leaving nodes."""
        return sorted(self.staying + self.leaving)


def members_of(folder: Path, started_nodes: int | None = None) -> Members:
    """Return the members of the cache that runs in a folder, or that last ran there.

    started_nodes: the `nodes` of its layout, if the caller knows better than the layout file.
    """
    started_nodes = started_nodes or read_json(folder / LAYOUT).get("nodes", 1)
    stored = read_json(folder / MEMBERS)

    # After a crash, an earlier release may have started another layout without deleting the file.
    if stored.get("started_nodes") != started_nodes:
        return Members(list(range(started_nodes)), [], {}, is_resized=False)
    return Members(stored["staying"], stored["leaving"], stored["capacities"], is_resized=True)


class NodeFiles:
    """The files of one node. The name of a socket has at most six characters, because its path is limited."""

    def __init__(self, folder: Path, node: int) -> None:
        """node: its number. A new fleet gives its servers their ids in the order of their sockets' names."""
        self.folder = folder
        self.number = node
        # Earlier releases know only the first socket, and find the rest of a fleet through it.
        self.socket = folder / (f"srv-{node:02}" if node else SOCKET)
        self.url = f"unix://{self.socket}"
        # Where the socket is while the node is cut off.
        self.hidden_socket = folder / f"off-{node:02}"
        self.pid_file = folder / f"pid-{node:02}"
        self.fault_file = folder / f"fault-{node:02}"
        # Its mtime is when `recover_node` last brought the node back.
        self.recovery_file = folder / f"recovered-{node:02}"

    def memory_limit(self) -> int:
        """Return the bytes that its server may use."""
        capacity = members_of(self.folder).capacities.get(str(self.number))
        return capacity or int(settings(self.folder).get("bytes_max", BYTES_MAX))

    def fault(self) -> str | None:
        """Return KILLED or CUT_OFF from `fail_node` until `recover_node`, and otherwise None."""
        try:
            return self.fault_file.read_text(encoding="utf-8")
        except FileNotFoundError:
            return None

    def set_fault(self, fault: str | None) -> None:
        """Replace the fault file atomically. The caller holds CHANGE_LOCK."""
        if fault is None:
            self.fault_file.unlink(missing_ok=True)
            return

        temporary = self.fault_file.with_suffix(".new")
        temporary.write_text(fault, encoding="utf-8")
        temporary.replace(self.fault_file)


def nodes_of(folder: Path, started_nodes: int | None = None) -> list[NodeFiles]:
    """Return the files of the running nodes of `members_of`."""
    return [NodeFiles(folder, node) for node in members_of(folder, started_nodes).running]


def apply_faults(folder: Path) -> bool:
    """Wait until the servers match the fault files and the members. Returns False if no supervisor answers."""
    return send_command(folder / CONTROL, "APPLY", seconds=START_TIMEOUT_SECONDS) == "+OK"


def is_running(folder: Path) -> bool:
    """Return whether a server answers, or the supervisor does if all nodes have been failed."""
    healthy = [node for node in nodes_of(folder) if node.fault() is None]
    return any(is_ready(node.socket) for node in healthy) if healthy else apply_faults(folder)


def is_supervised(folder: Path) -> bool:
    """Return whether a supervisor of this release or of an earlier one is alive."""
    return is_held_exclusively(folder / SUPERVISOR_LOCK) or is_held_exclusively(folder / RUNNING_LOCK)


def is_kept_or_connected(folder: Path) -> bool:
    """Return whether the settings keep the servers running, or a cache is connected to one."""
    return settings(folder).get("stays") is True or any(count_clients(node.socket) for node in nodes_of(folder))


class Child:
    """A process that this one has started. It writes to the folder's log."""

    def __init__(self, folder: Path, command: list[str], locks: list[int], pid_file: int | None = None) -> None:
        """Start the process, which inherits `locks`. It writes its id to `pid_file` before the program runs."""

        def write_pid() -> None:
            if pid_file is not None:
                os.write(pid_file, str(os.getpid()).encode())

        with (folder / LOG).open("ab") as log:
            if log.tell() > LOG_BYTES_MAX:
                log.truncate(0)

            # The pipe becomes readable when the process exits.
            self.exit_pipe, child_end = os.pipe()
            try:
                self.process = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(*locks, child_end),
                    preexec_fn=write_pid,  # noqa: PLW1509 - this process has one thread
                )
            except (OSError, subprocess.SubprocessError):
                os.close(self.exit_pipe)
                raise
            finally:
                os.close(child_end)

    def has_exited(self) -> bool:
        """Return whether the process has ended, or is ending."""
        return bool(select.select([self.exit_pipe], [], [], 0)[0])

    def kill(self) -> None:
        """End the process, and wait for that."""
        self.process.kill()
        self.process.wait()
        os.close(self.exit_pipe)


class Adopted:
    """A server that another process has started. The lock on its pid file proves that the id is still its own."""

    def __init__(self, lock: int, pid: int) -> None:
        """lock: the open pid file, which this object closes."""
        self.lock = lock
        self.pid = pid

    @classmethod
    def find(cls, files: NodeFiles) -> "Adopted | None":
        """Return the running server of a node, if it has one."""
        try:
            lock = os.open(files.pid_file, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return None

        pid = os.read(lock, 32)
        if pid.isdigit() and not try_lock(lock, fcntl.LOCK_SH):
            return cls(lock, int(pid))
        os.close(lock)
        return None

    def has_exited(self) -> bool:
        """Return whether the process has ended."""
        return try_lock(self.lock, fcntl.LOCK_SH)

    def kill(self) -> None:
        """End the process, and wait for that."""
        if not self.has_exited():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not self.has_exited() and time.monotonic() < deadline:
            time.sleep(0.002)
        os.close(self.lock)


class Server:
    """The server of one node."""

    def __init__(self, files: NodeFiles, process: Child | Adopted) -> None:
        """Call `wait_until_ready` next."""
        self.files = files
        self.process = process
        self.socket = files.hidden_socket if files.hidden_socket.exists() else files.socket
        # An adopted server has its socket already, and keeps running even if it does not answer now.
        self.socket_id = file_id(self.socket) if isinstance(process, Adopted) else None

    @classmethod
    def start(cls, files: NodeFiles, program: str, locks: list[int]) -> "Server":
        """Start a process, which inherits `locks`."""
        location = ["--port", "0", "--unixsocket", str(files.socket), "--unixsocketperm", "700"]
        memory = ["--maxmemory", str(files.memory_limit()), "--maxmemory-policy", "allkeys-lru"]
        storage = ["--dir", str(files.folder), "--save", "", "--appendonly", "no"]
        command = [program, *location, *memory, *storage, "--daemonize", "no"]

        # These files must belong to this process alone, for a supervisor that adopts it.
        for path in (files.socket, files.hidden_socket, files.pid_file):
            path.unlink(missing_ok=True)

        pid_file = open_lock(files.pid_file)
        try:
            fcntl.flock(pid_file, fcntl.LOCK_EX)
            return cls(files, Child(files.folder, command, [*locks, pid_file], pid_file))
        finally:
            os.close(pid_file)

    def wait_until_ready(self, deadline: float) -> bool:
        """Wait until a new server accepts commands, and configure it. Returns False if it never does."""
        while self.socket_id is None and not is_ready(self.socket):
            if self.process.has_exited() or time.monotonic() > deadline:
                return False
            time.sleep(0.005)

        # An option on the command line would stop a server that does not know it from starting.
        limit_clients(self.socket, self.files.memory_limit())
        self.socket_id = file_id(self.socket)
        return True

    def is_lost(self) -> bool:
        """Return whether it has exited, or clients cannot find it because its socket file was deleted or replaced."""
        return self.process.has_exited() or file_id(self.socket) != self.socket_id

    def set_reachable(self, *, is_reachable: bool) -> None:
        """Cut the server off from its clients, or undo that. Unlike SIGSTOP, this makes no call wait for a timeout."""
        target = self.files.socket if is_reachable else self.files.hidden_socket
        if self.socket == target:
            return

        self.socket = self.socket.replace(target)
        if not is_reachable:
            for kind in ("normal", "pubsub"):
                send_command(self.socket, f"CLIENT KILL TYPE {kind}", seconds=START_TIMEOUT_SECONDS)

    def kill(self) -> None:
        """End the process. It has nothing to persist."""
        self.process.kill()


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


def count_clients(path: Path) -> int:
    """Count the caches that are connected to a server. Connections for monitoring and repair do not count."""
    # Each cache has one connection with this name, and may have another that receives invalidations.
    return (send_command(path, "CLIENT LIST") or "").count(" name=dccache ")


def file_id(file: int | Path) -> tuple[int, int] | None:
    """Return the device and inode of a file, or None if it does not exist."""
    try:
        status = os.fstat(file) if isinstance(file, int) else file.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino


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
