"""The numbers of nodes and replicas of a local cache, on which all its processes must agree.

Invariant: the layout file is written only under the change lock, to start the cache or to restore its deleted folder.
It keeps the numbers with which the cache was started, so that the same URL opens it after `add_node` and `remove_node`.
"""

import contextlib
import fcntl
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from .._base.text import escape_text
from .._core import CacheError
from .._runtime.green import sleep
from . import control, folders, locks

# The holder of the change lock may wait for servers to stop, and then for others to start.
LOCK_TIMEOUT_SECONDS: Final = 2 * control.START_TIMEOUT_SECONDS

_open_change_locks: set[int] = set()


class Layout(NamedTuple):
    """The size of a local cache."""

    nodes: int = 1
    replicas: int = 1

    def __str__(self) -> str:
        return f"nodes={self.nodes}&replicas={self.replicas}"


@contextlib.contextmanager
def change_lock(folder: Path) -> Iterator[None]:
    """Keep all other threads and processes from opening or stopping the cache, and from changing its nodes."""
    lock = locks.open_lock(folder / folders.CHANGE_LOCK)
    _open_change_locks.add(lock)
    try:
        deadline = time.monotonic() + LOCK_TIMEOUT_SECONDS
        while not locks.try_lock(lock, fcntl.LOCK_EX):
            if time.monotonic() > deadline:
                raise CacheError(
                    f"another process holds {escape_text(str(folder / folders.CHANGE_LOCK))}; nothing was done. "
                    "Resume or end it"
                )
            sleep(0.005)

        yield
    finally:
        if lock in _open_change_locks:
            _open_change_locks.remove(lock)
            _release(lock)


def _release(lock: int) -> None:
    # Closing is not enough if another thread has just forked.
    fcntl.flock(lock, fcntl.LOCK_UN)
    os.close(lock)


def _close_change_locks() -> None:
    """A forked child would keep the lock after the death of its parent."""
    while _open_change_locks:
        os.close(_open_change_locks.pop())


os.register_at_fork(after_in_child=_close_change_locks)


def is_locked(path: Path) -> bool:
    """Return whether a process has locked a file. The caller holds the change lock, or two checks could collide."""
    lock = locks.open_lock(path)
    try:
        return not locks.try_lock(lock, fcntl.LOCK_EX)
    finally:
        _release(lock)


def current(folder: Path) -> Layout | None:
    """Return the layout of a cache that is running or open, or None. The caller holds the change lock."""
    if is_locked(folder / folders.LAYOUT):
        return stored(folder)

    # The file may have been deleted while the servers run. They then count as a single server.
    return Layout() if control.is_ready(folder / folders.SOCKET) else None


def stored(folder: Path) -> Layout:
    """Return the layout of the cache that runs in a folder, or that last ran there."""
    numbers = folders.read_json(folder / folders.LAYOUT)
    return Layout(numbers.get("nodes", 1), numbers.get("replicas", 1))


def store_members(folder: Path, members: folders.Members) -> None:
    """Change the members of a running cache. The caller holds the change lock."""
    fields = {"staying": sorted(members.staying), "leaving": members.leaving, "capacities": members.capacities}
    if given_up := [node for node in members.leaving if node in members.given_up]:
        fields["given_up"] = given_up
    folders.replace_json(folder / folders.MEMBERS, {"started_nodes": stored(folder).nodes, **fields})


def update_settings(folder: Path, **changes: Any) -> None:
    """Change the settings that apply whenever the server starts. See `folders.settings`."""
    before = folders.settings(folder)
    if before | changes != before:
        folders.replace_json(folder / folders.SETTINGS, before | changes)


def store(folder: Path, layout: Layout) -> None:
    """Write the layout file in place, because it is also a lock. The caller holds the change lock."""
    (folder / folders.LAYOUT).write_text(json.dumps(layout._asdict()), encoding="utf-8")


def hold(folder: Path, layout: Layout) -> int:
    """Return a shared lock on the layout file. The first holder stores its layout, and starts without faults."""
    if not is_locked(folder / folders.LAYOUT):
        (folder / folders.MEMBERS).unlink(missing_ok=True)
        (folder / folders.INSTALLATIONS).unlink(missing_ok=True)
        store(folder, layout)
        for node in folders.nodes_of(folder):
            node.set_fault(None)

    lock = locks.open_lock(folder / folders.LAYOUT)
    fcntl.flock(lock, fcntl.LOCK_SH)
    return lock


def running(folder: Path) -> Layout | None:
    """Like `current`, for a caller that only looks."""
    try:
        is_ours = folder.parent.lstat().st_uid == folder.lstat().st_uid == os.geteuid()
    except OSError:
        return None

    if not is_ours:
        return None

    with change_lock(folder):
        return current(folder)
