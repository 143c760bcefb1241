"""The programs with which the processes of a local cache can be started again.

The cache outlives the release of the application that started it, and a deploy may delete that release. So each worker
records its own programs in the folder, and a restart uses the first ones that still exist.
"""

import contextlib
import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from .folders import INSTALLATIONS, read_json, replace_json

SERVER_NAMES: Final = ("valkey-server", "redis-server")
# More releases than this hardly run at once.
INSTALLATIONS_MAX: Final = 8


class Installation(NamedTuple):
    """The absolute paths of one worker's programs. A path is empty if the worker lacks that program."""

    python: str
    # Any file of this folder. It is a `.pyc` file in an install without sources.
    module: str
    server: str

    def command(self, script: str) -> list[str] | None:
        """Return the command that runs "supervisor" or "watchdog", or None if a file is missing."""
        if not (self.module and shutil.which(self.python)):
            return None

        path = Path(self.module).with_stem(script)
        with contextlib.suppress(OSError):
            if path.is_file():
                return [self.python, "-I", "-S", str(path)]
        return None


def recorded(folder: Path) -> list[Installation]:
    """Return the installations of the cache's workers, best first."""
    rows = read_json(folder / INSTALLATIONS).get("installations", [])
    return [Installation(row["python"], row["module"], row["server"]) for row in rows]


def record(folder: Path, installation: Installation) -> None:
    """Add an installation. The caller holds the change lock."""
    known = recorded(folder)
    if installation in known:
        return

    # A frozen program can have new paths on each run, and must not displace the installations that can supervise.
    usable_first = sorted((installation, *known), key=lambda row: row.command("supervisor") is None)
    rows = [row._asdict() for row in usable_first]
    # A full disk must not keep a worker from joining.
    with contextlib.suppress(OSError):
        replace_json(folder / INSTALLATIONS, {"installations": rows[:INSTALLATIONS_MAX]})


def commands(folder: Path, own: Installation, script: str) -> list[list[str]]:
    """Return the commands that can run "supervisor" or "watchdog", the caller's own first."""
    return [command for installation in (own, *recorded(folder)) if (command := installation.command(script))]


def servers(folder: Path, own: Installation) -> list[str]:
    """Return the server programs that exist, the caller's own first."""
    paths = dict.fromkeys(installation.server for installation in (own, *recorded(folder)))
    return [path for path in paths if os.access(path, os.F_OK)]


def server_on_path(path: Path | None = None) -> str | None:
    """Find Valkey or Redis in a folder, or by default on the PATH."""
    return next(filter(None, (shutil.which(name, path=path) for name in SERVER_NAMES)), None)
