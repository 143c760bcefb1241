"""`fail_node` and `recover_node` of a local cache. The native methods call the cache's `LocalNodes`.

Only the supervisor signals the servers. A client writes the node's fault file, and waits until that has been applied.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from .._core import Cache, CacheError, _ServerOps
from .._green import sleep
from . import supervisor
from .layout import change_lock
from .supervisor import CUT_OFF, KILLED, NodeFiles

POLL_SECONDS: Final = 0.02


class LocalNodes:
    """Stops and starts the servers of one local cache."""

    def __init__(self, folder: Path, start: Callable[[Path], None]) -> None:
        """start: replaces the folder's supervisor if it has died."""
        self._folder = folder
        self._start = start

    def fail(self, cache: Cache[Any], node: int, lose_memory: bool) -> None:
        """Implement `Cache.fail_node`."""
        self._apply(self._files(cache, node), KILLED if lose_memory else CUT_OFF)
        _ServerOps.refresh(cache)

    def recover(self, cache: Cache[Any], node: int) -> None:
        """Implement `Cache.recover_node`."""
        files = self._files(cache, node)
        self._apply(files, None)

        deadline = time.monotonic() + supervisor.START_TIMEOUT_SECONDS
        while (state := _current_state(cache, node)) in {"down", "unheard"}:
            if files.fault() is not None:
                # Another caller has failed it again.
                return
            if time.monotonic() > deadline:
                raise CacheError(
                    f"the server of node {node} does not answer; it is resynced in the background once it does. "
                    f"See {self._folder / supervisor.LOG}"
                )
            sleep(POLL_SECONDS)

        if state != "live":
            cache.sync()
            _ServerOps.refresh(cache)

    def _files(self, cache: Cache[Any], node: int) -> NodeFiles:
        addresses = {server.id: server.address for server in cache.servers()}
        for files in supervisor.nodes_of(self._folder):
            if files.url == addresses.get(node):
                return files

        raise CacheError(
            f"this cache has not started the server of node {node}; nothing was done. Stop or start it yourself"
        )

    def _apply(self, files: NodeFiles, fault: str | None) -> None:
        try:
            with change_lock(self._folder):
                self._start(self._folder)

                previous_fault = files.fault()
                # Cutting off a killed server does not bring its memory back.
                files.set_fault(KILLED if previous_fault == KILLED and fault == CUT_OFF else fault)
                if supervisor.apply_faults(self._folder):
                    return
                files.set_fault(previous_fault)
        except OSError as error:
            raise CacheError(f"cannot change the node: {error}; nothing was done. Try again") from error

        raise CacheError(
            "the servers' supervisor does not answer, or is from an earlier release; nothing was done. Close the cache "
            "in all processes, and run `dccache local stop NAME`"
        )


def _current_state(cache: Cache[Any], node: int) -> str | None:
    _ServerOps.refresh(cache)
    return next((server.state for server in cache.servers() if server.id == node), None)
