"""The supervisor's child: it replaces a supervisor that dies, and runs the repair of `repair.py` in a thread.

It runs as a script. It loads the extension module only for a cache of several nodes, so a single server costs little.

Invariant: it leaves the servers to a running supervisor, or stops them, before it ends.
"""

import contextlib
import fcntl
import os
import select
import subprocess
import sys
import threading
import time
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import TYPE_CHECKING, Final

if __name__ == "__main__":
    # Import this folder's modules without the package, which would load the extension module.
    __spec__ = ModuleSpec(__name__, None, is_package=True)
    __path__ = [str(Path(__file__).absolute().parent)]

from . import control, folders, installations, locks, logs, processes, supervisor

if TYPE_CHECKING:
    import socket

    from distributed_consistent_cache._local.repair import Repairer

POLL_SECONDS: Final = 0.25
# A service manager that ends all these processes gets this long to reach this one.
GRACE_SECONDS: Final = 0.1
# Each attempt to start a supervisor costs an interpreter, so the pause between them doubles up to this.
RETRY_SECONDS_MAX: Final = 8.0


class Watchdog:
    """Watches the supervisor of one folder."""

    def __init__(self, folder: Path, program: str, running_lock: int) -> None:
        """running_lock: inherited from the supervisor."""
        self.folder = folder
        self.installation = installations.Installation(sys.executable, __file__, program)
        self.running_lock = running_lock
        # Found in advance, because nothing else leads to them once the folder is deleted.
        self.servers: dict[int, processes.Adopted] = {}

        self.repairer: Repairer | None = None
        # Why there is no repairer.
        self.failure: str | None = None
        self.listener: socket.socket | None = None

    def run(self, supervisor_pid: int) -> None:
        """Wait for the death of the supervisor, and hand its servers to a new one."""
        self._find_servers()
        while os.getppid() == supervisor_pid:
            self._start_repair()
            if self.failure is not None and self._has_replacement():
                return
            self._answer_or_sleep()
            self._find_servers()

        time.sleep(GRACE_SECONDS)
        pause_seconds = supervisor.RESTART_INTERVAL_SECONDS
        while self._has_folder():
            if self._start_supervisor():
                return
            if not self._is_used():
                break
            time.sleep(pause_seconds)
            pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)

        for server in self.servers.values():
            server.kill()

    def _find_servers(self) -> None:
        for node, server in list(self.servers.items()):
            if server.has_exited():
                self.servers.pop(node).close()

        # A new folder of the same name has other servers.
        if self._has_folder():
            for files in folders.nodes_of(self.folder):
                if files.number not in self.servers and (found := processes.Adopted.find(files)):
                    self.servers[files.number] = found

    def _has_folder(self) -> bool:
        return locks.file_id(self.folder / folders.RUNNING_LOCK) == locks.file_id(self.running_lock)

    def _start_repair(self) -> None:
        if self.repairer is not None or self.failure is not None or len(folders.nodes_of(self.folder)) == 1:
            return

        try:
            self.repairer = _start_repairer(self.folder)
        except Exception as error:  # noqa: BLE001 - the supervisor must still be watched
            self.failure = f"the repair failed to start: {error}"
            logs.write(self.folder, self.failure)

    def _has_replacement(self) -> bool:
        """Return whether this installation is deleted, and the supervisor can start the watchdog of another."""
        is_deleted = self.installation.command("watchdog") is None
        return is_deleted and bool(installations.commands(self.folder, self.installation, "watchdog"))

    def _answer_or_sleep(self) -> None:
        """Tell one caller of `dccache local status` whether the repair runs, if one asks within POLL_SECONDS."""
        path = self.folder / folders.REPAIR
        is_needed = self.repairer is not None or self.failure is not None
        if is_needed and (self.listener is None or not path.exists()) and self._has_folder():
            with contextlib.suppress(OSError):
                self.listener = control.listen(path)

        if self.listener is None:
            time.sleep(POLL_SECONDS)
        elif select.select([self.listener], [], [], POLL_SECONDS)[0]:
            failure = self.failure if self.repairer is None else self.repairer.failure
            with self.listener.accept()[0] as connection:
                control.receive_command(connection)
                control.send_reply(connection, control.WELL if failure is None else f"-{failure}")

    def _start_supervisor(self) -> bool:
        if control.apply_faults(self.folder):
            # A worker has started one.
            return True

        reason = supervisor.DELETED
        for command in installations.commands(self.folder, self.installation, "supervisor"):
            arguments = [str(self.folder), self.installation.server]
            try:
                subprocess.run([*command, *arguments], timeout=2 * control.START_TIMEOUT_SECONDS, check=True)
            except (OSError, subprocess.SubprocessError) as error:
                reason = str(error)
            else:
                return True

        logs.limit_size(self.folder)
        logs.write(self.folder, f"the supervisor failed to start: {reason}")
        return False

    def _is_used(self) -> bool:
        with contextlib.suppress(FileNotFoundError), (self.folder / folders.USERS_LOCK).open("rb") as users:
            if not locks.try_lock(users.fileno(), fcntl.LOCK_EX):
                return True
        return control.is_kept_or_connected(self.folder)


def _start_repairer(folder: Path) -> "Repairer":
    sys.path.append(str(Path(__file__).parents[2]))
    from distributed_consistent_cache._local.repair import Repairer

    repairer = Repairer(folder)
    threading.Thread(target=repairer.run, daemon=True).start()
    return repairer


if __name__ == "__main__":
    Watchdog(Path(sys.argv[1]), sys.argv[2], int(sys.argv[4])).run(int(sys.argv[3]))
    # The repair thread may be in the middle of a step, which is safe to abandon.
    os._exit(0)
