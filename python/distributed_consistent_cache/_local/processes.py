"""The processes that a supervisor has started or adopted.

Invariant: a signal goes only to a child that has not been collected, or to a process that is shown to be the server.
"""

import contextlib
import fcntl
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from . import logs
from .control import START_TIMEOUT_SECONDS, send_command
from .folders import LOG, NodeFiles
from .locks import file_id, try_lock

SHUTDOWN: Final = "SHUTDOWN NOSAVE"


class Child:
    """A process that this one has started. It writes to the folder's log."""

    def __init__(self, folder: Path, command: list[str], locks: list[int], pid_file: int | None = None) -> None:
        """Start the process, which inherits `locks`. It writes its id to `pid_file` before the program runs."""

        def write_pid() -> None:
            if pid_file is not None:
                os.pwrite(pid_file, str(os.getpid()).encode(), 0)

        self.folder = folder
        with (folder / LOG).open("ab") as log:
            self.log_offset = log.tell()

            # The pipe becomes readable when the process exits.
            self.exit_pipe, child_end = os.pipe()
            try:
                self.process = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd="/" if pid_file is None else folder,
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

    def describe_exit(self) -> str:
        """Return how the process has ended, and its last output. Call it after `kill`."""
        code = self.process.returncode
        ending = f"signal {-code}" if code < 0 else f"exit code {code}"
        output = logs.last_lines(self.folder, self.log_offset)
        return f"{output} ({ending})" if output else ending


class Adopted:
    """A server that another process has started, perhaps in another container, where process ids differ."""

    def __init__(self, files: NodeFiles, lock: int) -> None:
        """lock: the open pid file, which this object closes."""
        self.files = files
        self.lock = lock

        # Once the folder is deleted, only an open connection leads to a server that cannot be signalled.
        self.connection = socket.socket(socket.AF_UNIX)
        self.connection.setblocking(False)
        if self._verified_pid() is None:
            self.connection.connect_ex(str(files.hidden_socket if files.hidden_socket.exists() else files.socket))

    @classmethod
    def find(cls, files: NodeFiles) -> "Adopted | None":
        """Return the running server of a node, if it has one."""
        try:
            lock = os.open(files.pid_file, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return None

        if os.read(lock, 32).isdigit() and not try_lock(lock, fcntl.LOCK_SH):
            return cls(files, lock)
        os.close(lock)
        return None

    def has_exited(self) -> bool:
        """Return whether the process has ended."""
        is_free = try_lock(self.lock, fcntl.LOCK_SH)
        fcntl.flock(self.lock, fcntl.LOCK_UN)
        return is_free

    def kill(self) -> None:
        """End the process, and wait for that."""
        if (pid := self._verified_pid()) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        elif not self.has_exited():
            self._request_shutdown()

        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not self.has_exited() and time.monotonic() < deadline:
            time.sleep(0.002)
        self.close()

    def close(self) -> None:
        """Stop watching the process."""
        self.connection.close()
        os.close(self.lock)

    def _request_shutdown(self) -> None:
        with contextlib.suppress(OSError):
            self.connection.sendall(f"{SHUTDOWN}\r\n".encode())

        # Cutting a server off closes that connection. A new folder of the same name has other servers.
        if file_id(self.files.pid_file) == file_id(self.lock):
            for path in (self.files.socket, self.files.hidden_socket):
                send_command(path, SHUTDOWN)

    def _verified_pid(self) -> int | None:
        """Return the id in the pid file, if it means the running server to this process."""
        text = os.pread(self.lock, 32, 0)
        if not text.isdigit() or self.has_exited():
            return None

        # Only Linux has process namespaces. Elsewhere the lock is proof enough.
        pid = int(text)
        return pid if sys.platform != "linux" or _is_server(pid, self.lock) else None


def end_lost_servers(folder: Path) -> None:
    """End the servers whose pid files were deleted. Their clients would go on using them as a second cache.

    Only /proc leads to them, so this finds none on other systems or in other containers.
    """
    place = str(folder.resolve())
    deleted_pid_file = re.compile(rf"{re.escape(place)}/pid-(\d+) \(deleted\)")

    for process in Path("/proc").glob("[0-9]*"):
        if _target(process / "cwd") not in {place, f"{place} (deleted)"}:
            continue

        # The process may end at any time.
        with contextlib.suppress(OSError):
            for link in (process / "fd").iterdir():
                match = deleted_pid_file.fullmatch(_target(link))
                if match and link.read_bytes() == process.name.encode():
                    Adopted(NodeFiles(folder, int(match[1])), os.open(link, os.O_RDONLY)).kill()
                    logs.write(folder, f"the server with id {process.name} had lost its files, and was ended")


def _target(link: Path) -> str:
    with contextlib.suppress(OSError):
        return str(link.readlink())
    return ""


def _is_server(pid: int, pid_file: int) -> bool:
    """Return whether /proc shows that a process has the pid file open, and is neither a supervisor nor a watchdog."""
    process = Path("/proc", str(pid))
    with contextlib.suppress(OSError):
        shows_our_namespace = Path("/proc/self").readlink().name == str(os.getpid())
        # A server works in the cache's folder.
        if shows_our_namespace and (process / "cwd").readlink() != Path("/"):
            return file_id(pid_file) in map(file_id, (process / "fd").iterdir())
    return False
