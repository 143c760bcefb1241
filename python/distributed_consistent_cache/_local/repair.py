"""Repair of a local cache without an application. The watchdog runs it.

Each key prefix is a fleet of its own, with its own member list. The repairer keeps a client for each, whose background
thread resyncs servers, delivers hints and rebalances. It also makes each member list match the folder's members, so
`add_node` and `remove_node` apply to all prefixes, and complete even if their caller dies.

Invariant: the server of a leaving node is stopped only when no member list names it.
"""

import contextlib
import time
import traceback
from pathlib import Path
from typing import Any, Final

from .._core import Cache, CacheError, NoLiveNodeError, _ServerOps, list_caches, look_at_servers
from . import control, folders, layout
from .folders import Members, NodeFiles

POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 1.0

# A search for prefixes scans all keys. It follows each start of a server, and otherwise takes this share of the time.
SEARCH_SHARE: Final = 0.01
SEARCH_PAUSE_SECONDS_MIN: Final = 2.0


class Repairer:
    """Repairs all caches on the servers of one folder."""

    def __init__(self, folder: Path) -> None:
        """Connects to nothing yet."""
        self._folder = folder
        self._clients: dict[str, Cache[Any]] = {}
        # The addresses in the member lists that are left to their applications. See `_needs_application`.
        self._unattended: set[str] = set()
        self._searched_pids: list[str] = []
        self._next_search = 0.0

    def run(self) -> None:
        """Repair for as long as the process lives. Each new kind of failure is written to the log."""
        last_failure = ""
        while True:
            try:
                self._step()
                time.sleep(POLL_SECONDS)
            except Exception as error:  # noqa: BLE001 - the next step may succeed
                if str(error) != last_failure:
                    traceback.print_exception(error, limit=0 if isinstance(error, CacheError) else None)
                last_failure = str(error)
                time.sleep(RETRY_SECONDS)

    def _step(self) -> None:
        for prefix, client in list(self._clients.items()):
            if self._needs_application(client):
                self._unattended |= _addresses(self._clients.pop(prefix))
                client.close()

        if self._pids() != self._searched_pids or time.monotonic() >= self._next_search:
            self._search()

        members = folders.members_of(self._folder)
        if not members.is_resized:
            return

        for client in self._clients.values():
            if any(self._differences(client, members)):
                # A fleet without a majority must not hold up the others.
                with contextlib.suppress(CacheError):
                    self._follow_members(client)
        if self._drained(members):
            self._stop_drained()

    def _pids(self) -> list[str]:
        pids = []
        for node in folders.nodes_of(self._folder):
            with contextlib.suppress(FileNotFoundError):
                pids.append(node.pid_file.read_text(encoding="utf-8"))
        return pids

    def _search(self) -> None:
        """Connect to the caches that have appeared since the last search."""
        started = time.monotonic()
        pids = self._pids()
        urls = [node.url for node in folders.nodes_of(self._folder)]

        unattended = set()
        for prefix in set(list_caches(urls)) - self._clients.keys():
            # Unlike a client, an observer takes no lease. It finds no fleet where a single server has just become one.
            with contextlib.suppress(NoLiveNodeError), look_at_servers(urls, prefix=prefix) as observer:
                if self._needs_application(observer):
                    unattended |= _addresses(observer)
                    continue

            replicas = min(layout.stored(self._folder).replicas, len(urls))
            self._clients[prefix] = _ServerOps.connect_for_repair(urls, prefix, replicas)

        self._unattended = unattended
        self._searched_pids = pids
        seconds = time.monotonic() - started
        self._next_search = started + max(seconds / SEARCH_SHARE, SEARCH_PAUSE_SECONDS_MIN)

    def _needs_application(self, cache: Cache[Any]) -> bool:
        """Return whether a member from `add_server` is unreachable, perhaps for lack of its password.

        A client that cannot reach it would keep the repair lease from those that can.
        """
        return any(server.state == "down" and not self._is_own(server.address) for server in _ServerOps.peek(cache))

    def _is_own(self, address: str) -> bool:
        return address.startswith(f"unix://{self._folder}/")

    def _differences(self, client: Cache[Any], members: Members) -> tuple[list[str], list[int]]:
        """Return the URLs that a member list lacks, and the ids that must leave it."""
        wanted = [NodeFiles(self._folder, node).url for node in members.staying]
        listed = {server.address: server.id for server in _ServerOps.peek(client) if self._is_own(server.address)}
        _, leaving = _ServerOps.rebalancing(client)

        # A cache that has moved to other servers stays there.
        missing = [url for url in wanted if url not in listed] if listed else []
        return missing, [server for url, server in listed.items() if url not in wanted and server not in leaving]

    def _follow_members(self, client: Cache[Any]) -> None:
        with layout.change_lock(self._folder):
            _ServerOps.refresh(client)
            missing, unwanted = self._differences(client, folders.members_of(self._folder))

            for url in missing:
                client.add_server(url)
            for server in unwanted:
                client.remove_server(server)

    def _drained(self, members: Members) -> list[int]:
        """Return the leaving nodes that no known member list names."""
        listed = self._unattended.union(*map(_addresses, self._clients.values()))
        return [node for node in members.leaving if NodeFiles(self._folder, node).url not in listed]

    def _stop_drained(self) -> None:
        # A cache that was created meanwhile may use them.
        self._search()

        with layout.change_lock(self._folder):
            for client in self._clients.values():
                _ServerOps.refresh(client)
            members = folders.members_of(self._folder)
            drained = self._drained(members)

            leaving = [node for node in members.leaving if node not in drained]
            layout.store_members(self._folder, members._replace(leaving=leaving))
            control.apply_faults(self._folder)


def _addresses(cache: Cache[Any]) -> set[str]:
    return {server.address for server in _ServerOps.peek(cache)}
