"""The supervisor's child: it replaces a supervisor that dies, and runs the repair of `repair.py` in a thread.

It runs as a script. It loads the extension module only for a cache of several nodes, so a single server costs little.

Invariant: it ends only when it is killed, when a new supervisor has adopted the servers, or after it has stopped them.
"""

import contextlib
import fcntl
import os
import subprocess
import sys
import threading
import time
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Final

if __name__ == "__main__":
    # Import this folder's modules without the package, which would load the extension module.
    __spec__ = ModuleSpec(__name__, None, is_package=True)
    __path__ = [str(Path(__file__).absolute().parent)]

from . import control, folders, locks, processes, supervisor

POLL_SECONDS: Final = 0.25
# A service manager that ends all these processes gets this long to reach this one.
GRACE_SECONDS: Final = 0.1


class Watchdog:
    """Watches the supervisor of one folder."""

    def __init__(self, folder: Path, program: str, running_lock: int) -> None:
        """running_lock: inherited from the supervisor."""
        self.folder = folder
        self.program = program
        self.running_lock = running_lock
        # Found in advance, because nothing else leads to them once the folder is deleted.
        self.servers: dict[int, processes.Adopted] = {}
        self.is_repairing = False

    def run(self, supervisor_pid: int) -> None:
        """Wait for the death of the supervisor, and hand its servers to a new one."""
        self._find_servers()
        while os.getppid() == supervisor_pid:
            self._start_repair()
            time.sleep(POLL_SECONDS)
            self._find_servers()

        time.sleep(GRACE_SECONDS)
        while self._has_folder():
            if self._start_supervisor():
                return
            if not self._is_used():
                break
            time.sleep(supervisor.RESTART_INTERVAL_SECONDS)

        for server in self.servers.values():
            server.kill()

    def _find_servers(self) -> None:
        for node, server in list(self.servers.items()):
            if server.has_exited():
                os.close(self.servers.pop(node).lock)

        # A new folder of the same name has other servers.
        if self._has_folder():
            for files in folders.nodes_of(self.folder):
                if files.number not in self.servers and (found := processes.Adopted.find(files)):
                    self.servers[files.number] = found

    def _has_folder(self) -> bool:
        return locks.file_id(self.folder / folders.RUNNING_LOCK) == locks.file_id(self.running_lock)

    def _start_repair(self) -> None:
        if not self.is_repairing and len(folders.nodes_of(self.folder)) > 1:
            self.is_repairing = True
            threading.Thread(target=_repair, args=(self.folder,), daemon=True).start()

    def _start_supervisor(self) -> bool:
        command = [sys.executable, "-I", "-S", supervisor.__file__, str(self.folder), self.program]
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            return subprocess.run(command, timeout=2 * control.START_TIMEOUT_SECONDS, check=False).returncode == 0
        return False

    def _is_used(self) -> bool:
        with contextlib.suppress(FileNotFoundError), (self.folder / folders.USERS_LOCK).open("rb") as users:
            if not locks.try_lock(users.fileno(), fcntl.LOCK_EX):
                return True
        return control.is_kept_or_connected(self.folder)


def _repair(folder: Path) -> None:
    sys.path.append(str(Path(__file__).parents[2]))
    from distributed_consistent_cache._local.repair import Repairer

    Repairer(folder).run()


if __name__ == "__main__":
    Watchdog(Path(sys.argv[1]), sys.argv[2], int(sys.argv[4])).run(int(sys.argv[3]))
    # The repair thread may be in the middle of a step, which is safe to abandon.
    os._exit(0)
