"""The processes that a supervisor has started or adopted."""

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import time
from pathlib import Path
from typing import Final

from .control import START_TIMEOUT_SECONDS
from .folders import LOG, NodeFiles
from .locks import try_lock

LOG_BYTES_MAX: Final = 1 << 20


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
