"""File locks. They show which processes are alive, because the system releases them however a process ends."""

import fcntl
import os
from pathlib import Path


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


def file_id(file: int | Path) -> tuple[int, int] | None:
    """Return the device and inode of a file, or None if it does not exist."""
    try:
        status = os.fstat(file) if isinstance(file, int) else file.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
