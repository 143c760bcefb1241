"""A worker's hold on a local cache: the locks that keep its servers running, and what is needed to restore its folder.

A worker acts only when it finds a server down. It then restores deleted files, and replaces a missing supervisor.
"""

import contextlib
import fcntl
import logging
import os
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from .._base.text import escape_text
from .._core import CacheError
from .._runtime.green import sleep
from .._runtime.threads import start_thread
from . import control, folders, launch, layout, locks
from .layout import Layout, change_lock
from .location import make_private_folder

if TYPE_CHECKING:
    from .._core import Event

RETRY_SECONDS: Final = 1.0
RETRY_SECONDS_MAX: Final = 60.0


class _HeldLock:
    """An open lock file, which is closed when this object is dropped."""

    def __init__(self, descriptor: int) -> None:
        self.file_id = locks.file_id(descriptor)
        weakref.finalize(self, os.close, descriptor).atexit = False


class User:
    """Keeps the servers running for as long as this object, or a copy of it in a forked child, exists."""

    def __init__(self, folder: Path, find_server: Callable[[], str | None]) -> None:
        """Takes no lock yet."""
        self.folder = folder
        self.layout = Layout()
        # The process in which a thread is restarting the servers. A forked child lacks that thread.
        self.restarting_pid: int | None = None
        self._find_server = find_server
        # By file name.
        self._locks: dict[str, _HeldLock] = {}

        self._settings: dict[str, Any] = {}
        self._members: dict[str, Any] = {}
        self._members_mtime_ns = 0

    def hold_layout(self) -> None:
        """Take the shared lock on `layout`, again if the file was deleted. The caller holds the change lock."""
        if not self._holds(folders.LAYOUT):
            self._locks[folders.LAYOUT] = _HeldLock(layout.hold(self.folder, self.layout))

    def hold_users_lock(self) -> None:
        """Take the shared lock on `users`, again if the file was deleted since it was last taken."""
        if self._holds(folders.USERS_LOCK):
            return

        descriptor = locks.open_lock(self.folder / folders.USERS_LOCK)
        held = _HeldLock(descriptor)

        deadline = time.monotonic() + control.START_TIMEOUT_SECONDS
        while not locks.try_lock(descriptor, fcntl.LOCK_SH):
            # The supervisor holds the lock while it checks for users, and while it shuts down.
            if time.monotonic() > deadline:
                raise launch.error(f"the server in {self.folder} did not shut down in time")
            sleep(0.002)

        self._locks[folders.USERS_LOCK] = held
        # The mtime tells the supervisor about a user that comes and goes between two checks.
        os.utime(descriptor)

    def release(self) -> None:
        """Give up the locks."""
        self._locks.clear()

    def _holds(self, name: str) -> bool:
        return name in self._locks and self._locks[name].file_id == locks.file_id(self.folder / name)

    def remember_files(self) -> None:
        """Copy the settings and the members, in case the folder is deleted."""
        if not self._holds(folders.LAYOUT):
            return

        # A copy of `stays` could undo a later `dccache local stop`.
        self._settings |= {name: value for name, value in folders.settings(self.folder).items() if name != "stays"}

        path = self.folder / folders.MEMBERS
        mtime_ns = _mtime_ns(path)
        if mtime_ns >= self._members_mtime_ns and (members := folders.read_json(path)):
            self._members = members
            self._members_mtime_ns = mtime_ns

    def __call__(self, event: "Event") -> None:
        """Handle an event of the cache: if a server is down but was not failed, the supervisor may have died."""
        if event.kind in {"ring_changed", "server_up", "server_filled"}:
            self.remember_files()
        if event.kind != "server_down" or self.restarting_pid == os.getpid():
            return

        failed = [node.url for node in folders.nodes_of(self.folder) if node.fault()]
        if event.details["address"] not in failed:
            self.restarting_pid = os.getpid()
            try:
                start_thread("cache-local", _restart, weakref.ref(self))
            except RuntimeError:
                self.restarting_pid = None
                raise

    def restore(self) -> bool:
        """Restore the folder and the supervisor. Returns whether each node has a server, and raises if one cannot."""
        make_private_folder(self.folder)
        with change_lock(self.folder):
            self.hold_users_lock()
            self.hold_layout()
            self._restore_files()
            launch.ensure_supervised(self.folder, self._find_server())

        reply = control.send_command(self.folder / folders.CONTROL, control.CHECK, seconds=launch.TIMEOUT_SECONDS)
        if all(map(_needs_no_restart, folders.nodes_of(self.folder))):
            return True
        if reply is not None and reply.startswith("-"):
            raise CacheError(escape_text(reply[1:]))
        return False

    def _restore_files(self) -> None:
        running = layout.stored(self.folder)
        if running != self.layout:
            if running != Layout():
                raise CacheError(f"its folder was deleted, and it now runs with {running}. Open the cache again")
            # A worker that accepts any layout was the first after the deletion.
            layout.store(self.folder, self.layout)

        layout.update_settings(self.folder, **self._settings | folders.settings(self.folder))

        # The file keeps its mtime, so that the worker with the newest copy wins.
        path = self.folder / folders.MEMBERS
        if _mtime_ns(path) < self._members_mtime_ns:
            folders.replace_json(path, self._members)
            os.utime(path, ns=(self._members_mtime_ns, self._members_mtime_ns))


def _mtime_ns(path: Path) -> int:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime_ns
    return 0


def _needs_no_restart(node: folders.NodeFiles) -> bool:
    # A stalled server still holds its lock. One whose pid file was deleted still answers.
    return node.fault() is not None or locks.is_held_exclusively(node.pid_file) or control.is_ready(node.socket)


def _restart(reference: "weakref.ref[User]") -> None:
    """Retry for as long as the user exists. Usually the supervisor has restarted the server already."""
    pause_seconds = RETRY_SECONDS
    while (user := reference()) is not None:
        try:
            if user.restore():
                user.restarting_pid = None
                return
        except (CacheError, OSError) as error:
            logger = logging.getLogger("distributed_consistent_cache")
            logger.warning("the server of a local cache is down: %s", escape_text(str(error)))

        del user
        sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
