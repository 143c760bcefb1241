"""The Valkey or Redis server of one node, as its supervisor starts, configures and ends it."""

import fcntl
import os
import time
from typing import Final

from .control import START_TIMEOUT_SECONDS, is_ready, limit_clients, send_command
from .folders import NodeFiles
from .locks import file_id, open_lock, try_lock
from .processes import Adopted, Child

# Other processes lock a pid file for a moment, to see whether its server runs.
PID_LOCK_SECONDS: Final = 0.25


class Server:
    """The server of one node."""

    def __init__(self, files: NodeFiles, process: Child | Adopted) -> None:
        """Call `wait_until_ready` next."""
        self.files = files
        self.process = process
        self.socket = files.hidden_socket if files.hidden_socket.exists() else files.socket
        # An adopted server has its socket already, and keeps running even if it does not answer now.
        self.socket_id = file_id(self.socket) if isinstance(process, Adopted) else None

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


def start_server(files: NodeFiles, program: str, locks: list[int]) -> Child:
    """Start a process, which inherits `locks`."""
    location = ["--port", "0", "--unixsocket", str(files.socket), "--unixsocketperm", "700"]
    memory = ["--maxmemory", str(files.memory_limit()), "--maxmemory-policy", "allkeys-lru"]
    storage = ["--dir", str(files.folder), "--save", "", "--appendonly", "no"]
    command = [program, *location, *memory, *storage, "--daemonize", "no"]

    # These files must belong to this process alone, for a supervisor that adopts it.
    for path in (files.socket, files.hidden_socket):
        path.unlink(missing_ok=True)

    pid_file = _lock_pid_file(files)
    try:
        # Overwriting the last id, unlike a new or emptied file, needs no space on a full disk.
        os.write(pid_file, b"-")
        os.ftruncate(pid_file, 1)
        return Child(files.folder, command, [*locks, pid_file], pid_file)
    finally:
        os.close(pid_file)


def _lock_pid_file(files: NodeFiles) -> int:
    pid_file = open_lock(files.pid_file)
    deadline = time.monotonic() + PID_LOCK_SECONDS
    while not try_lock(pid_file, fcntl.LOCK_EX):
        if time.monotonic() > deadline:
            # A child of the last server has inherited the lock.
            os.close(pid_file)
            files.pid_file.unlink(missing_ok=True)
            pid_file = open_lock(files.pid_file)
        time.sleep(0.002)
    return pid_file
