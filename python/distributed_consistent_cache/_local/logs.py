"""The log of a local cache, to which its servers, its supervisor and its watchdog append."""

import contextlib
import os
import time
from pathlib import Path
from typing import Final

from .folders import LOG

LOG_BYTES_MAX: Final = 1 << 20
# A server that refuses to start gives its reason within this many last lines and bytes.
LAST_LINES: Final = 3
LAST_BYTES: Final = 1000


def write(folder: Path, message: str) -> None:
    """Append a line. It is lost if the disk is full."""
    with contextlib.suppress(OSError), (folder / LOG).open("a", encoding="utf-8", errors="replace") as log:
        log.write(f"{os.getpid()}:dccache {time.strftime('%d %b %Y %H:%M:%S')} # {message}\n")


def limit_size(folder: Path) -> None:
    """Empty the log if it is too large."""
    with contextlib.suppress(OSError):
        if (folder / LOG).stat().st_size > LOG_BYTES_MAX:
            os.truncate(folder / LOG, 0)


def last_lines(folder: Path, offset: int) -> str:
    """Return the end of what was appended after `offset`, as one line."""
    with contextlib.suppress(OSError), (folder / LOG).open("rb") as log:
        log.seek(max(offset, log.seek(0, os.SEEK_END) - LAST_BYTES))
        return ending_of(log.read())
    return ""


def ending_of(output: bytes) -> str:
    """Return the last lines of a program's output, as one line."""
    lines = [line.strip() for line in output.decode(errors="replace").splitlines() if line.strip()]
    return " | ".join(lines[-LAST_LINES:])


def mention(folder: Path) -> str:
    """Return the part of an error message that names the log, if there is one."""
    return f"; its log is {folder / LOG}" if (folder / LOG).exists() else ""
