"""Repair of a local cache without an application. The watchdog runs it.

Each key prefix is a fleet of its own, with its own member list. A client's background thread resyncs its servers,
delivers hints and rebalances. The repairer also makes each member list match the folder's members, so `add_node` and
`remove_node` apply to all prefixes, and complete even if their caller dies.

Any number of prefixes may have been used, so a prefix has a client only during a visit, which lasts while it needs
repair. All prefixes are visited after a server or the members have changed. Otherwise they take turns.

Invariant: the server of a leaving node is stopped only when no member list names it.
"""

import contextlib
import time
import traceback
from pathlib import Path
from typing import Any, Final

from .._core import Cache, CacheError, NoLiveNodeError, QuorumError, _ServerOps, list_caches, look_at_servers
from . import control, folders, layout, logs, resize
from .folders import Members, NodeFiles

POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 1.0

# A search for prefixes scans all keys. It follows each start of a server, and otherwise takes this share of the time.
SEARCH_SHARE: Final = 0.01
SEARCH_PAUSE_SECONDS_MIN: Final = 2.0

# A rebalance mostly waits, so several prefixes are repaired at once.
CLIENTS_MAX: Final = 16
# This many clients stay without work, for the anti-entropy that compares 1,000 keys a second.
IDLE_CLIENTS_MAX: Final = 2
# After this time, a client gives way to the prefixes that have none.
VISIT_SECONDS_MAX: Final = 600.0
# How often the servers are checked for changes, and how often a prefix gets its turn.
WATCH_SECONDS: Final = 1.0
TURN_SECONDS: Final = 5.0


class Repairer:
    """Repairs all caches on the servers of one folder."""

    def __init__(self, folder: Path) -> None:
        """Connects to nothing yet."""
        self._folder = folder
        # The unexpected error of the last step. An unreachable server is none.
        self.failure: str | None = None

        # By prefix, in the order of the last visits.
        self._clients: dict[str, Cache[Any]] = {}
        self._visited_at: dict[str, float] = {}
        # For each prefix without a client, the addresses in its member list at the last visit.
        self._listed: dict[str, set[str]] = {}
        # The prefixes that wait for a visit.
        self._due: list[str] = []
        # The prefixes whose clients have seen a rebalance.
        self._rebalanced: set[str] = set()

        # The members and the servers for which all prefixes were last made due.
        self._members: Members | None = None
        self._incarnations: dict[str, list[str]] = {}
        self._next_watch = 0.0
        self._next_search = 0.0
        self._next_turn = 0.0

    def run(self) -> None:
        """Repair for as long as the process lives. Each new kind of failure is written to the log."""
        logged = ""
        while True:
            try:
                self._step()
                self.failure = None
                time.sleep(POLL_SECONDS)
            except Exception as error:  # noqa: BLE001 - the next step may succeed
                message = f"the repair has failed: {error}"
                self.failure = None if isinstance(error, CacheError) else message
                if message != logged:
                    logs.write(self._folder, message if self.failure is None else traceback.format_exc())
                logged = message
                time.sleep(RETRY_SECONDS)

    def _step(self) -> None:
        members = folders.members_of(self._folder)
        self._end_visits(members)
        self._schedule(members)
        self._begin_visits()
        if not members.is_resized:
            return

        for client in self._clients.values():
            if any(self._differences(client, members)):
                # A fleet without a majority must not hold up the others.
                with contextlib.suppress(CacheError):
                    self._follow_members(client)

        # A member list that was read before the members changed may have gained a server since.
        if members == self._members and not self._due and self._drained(members):
            self._stop_drained()

    def _schedule(self, members: Members) -> None:
        """Decide which prefixes are due."""
        now = time.monotonic()
        if now < self._next_watch:
            return

        self._next_watch = now + WATCH_SECONDS
        incarnations = {node.url: _incarnation(node) for node in folders.nodes_of(self._folder)}
        has_changed = members != self._members or incarnations != self._incarnations
        if has_changed or now >= self._next_search:
            self._search()

        waiting = [prefix for prefix in self._listed if prefix not in self._due]
        if has_changed:
            self._due += waiting
        elif now >= self._next_turn:
            self._due += waiting[:1]
            self._next_turn = now + TURN_SECONDS

        self._members = members
        self._incarnations = incarnations

    def _search(self) -> None:
        """Find the prefixes that have appeared since the last search, and drop those that are gone."""
        started = time.monotonic()
        urls = self._urls()
        found = set(list_caches(urls))

        self._listed = {prefix: listed for prefix, listed in self._listed.items() if prefix in found}
        self._due = [prefix for prefix in self._due if prefix in found]
        for prefix in sorted(found - self._listed.keys() - self._clients.keys()):
            # Until it is read, a member list may name any server.
            self._listed[prefix] = set(urls)
            self._due.append(prefix)

        seconds = time.monotonic() - started
        self._next_search = started + max(seconds / SEARCH_SHARE, SEARCH_PAUSE_SECONDS_MIN)

    def _begin_visits(self) -> None:
        while self._due and len(self._clients) < CLIENTS_MAX:
            prefix = self._due.pop(0)
            # If the visit fails, the other prefixes get their turns first.
            self._listed[prefix] = self._listed.pop(prefix)
            self._visit(prefix)

    def _visit(self, prefix: str) -> None:
        urls = self._urls()
        # Unlike a client, an observer takes no lease. It finds no fleet where a single server has just become one.
        with contextlib.suppress(NoLiveNodeError), look_at_servers(urls, prefix=prefix) as observer:
            self._listed[prefix] = _addresses(observer)
            has_work = self._has_work(observer, folders.members_of(self._folder))
            if self._needs_application(observer) or not (has_work or len(self._clients) < IDLE_CLIENTS_MAX):
                return

        started = layout.stored(self._folder)
        urls = resize.member_urls(self._folder, started)
        self._clients[prefix] = _ServerOps.connect_for_repair(urls, prefix, started.replicas)
        self._visited_at[prefix] = time.monotonic()
        del self._listed[prefix]

    def _end_visits(self, members: Members) -> None:
        for index, (prefix, client) in enumerate(list(self._clients.items())):
            if any(_ServerOps.rebalancing(client)):
                self._rebalanced.add(prefix)

            is_overdue = time.monotonic() - self._visited_at[prefix] > VISIT_SECONDS_MAX
            if self._has_work(client, members):
                gives_way = is_overdue and len(self._clients) == CLIENTS_MAX
            else:
                gives_way = index >= IDLE_CLIENTS_MAX or (is_overdue and bool(self._listed))

            if gives_way or self._needs_application(client):
                self._end_visit(prefix)
                if index >= IDLE_CLIENTS_MAX:
                    # Its last heartbeat may predate a change of the servers, so an observer looks again.
                    self._due.append(prefix)

    def _end_visit(self, prefix: str) -> None:
        with self._clients.pop(prefix) as client, contextlib.suppress(CacheError):
            self._listed[prefix] = _addresses(client)
            del self._visited_at[prefix]

            if prefix in self._rebalanced:
                self._rebalanced.remove(prefix)
                # The records of former owners are deleted after the rebalance, and closing would interrupt that.
                client.sync()

    def _has_work(self, cache: Cache[Any], members: Members) -> bool:
        """Return whether a prefix needs a client. A server that is down needs none until it is back."""
        for server in _ServerOps.peek(cache):
            # One client's timeout does not show that.
            is_down = server.state == "down" and not self._incarnations.get(server.address)
            if server.state != "live" and not is_down:
                return True
        return any(_ServerOps.rebalancing(cache)) or (members.is_resized and any(self._differences(cache, members)))

    def _urls(self) -> list[str]:
        return [node.url for node in folders.nodes_of(self._folder)]

    def _needs_application(self, cache: Cache[Any]) -> bool:
        """Return whether a member from `add_server` is unreachable, perhaps for lack of its password.

        A client that cannot reach it would keep the repair lease from those that can.
        """
        return any(server.state == "down" and not self._is_own(server.address) for server in _ServerOps.peek(cache))

    def _is_own(self, address: str) -> bool:
        return address.startswith(f"unix://{self._folder}/")

    def _differences(self, client: Cache[Any], members: Members) -> tuple[list[NodeFiles], dict[int, bool]]:
        """Return the nodes that a member list lacks, and the ids that must leave it, each with whether by force."""
        wanted = [NodeFiles(self._folder, node) for node in members.staying]
        given_up = [NodeFiles(self._folder, node).url for node in members.given_up]
        listed = {server.address: server.id for server in _ServerOps.peek(client) if self._is_own(server.address)}
        _, leaving = _ServerOps.rebalancing(client)

        unwanted = {}
        for url in listed.keys() - {node.url for node in wanted}:
            server = listed[url]
            if server not in leaving or (url in given_up and _is_held_up_by(server, client)):
                unwanted[server] = url in given_up

        # A cache that has moved to other servers stays there.
        return [node for node in wanted if listed and node.url not in listed], unwanted

    def _follow_members(self, client: Cache[Any]) -> None:
        with layout.change_lock(self._folder):
            _ServerOps.refresh(client)
            missing, unwanted = self._differences(client, folders.members_of(self._folder))

            for node in missing:
                # It may need the removal of a failed node first.
                with contextlib.suppress(QuorumError):
                    _ServerOps.add_server(client, node.url, node.number)
            for server in sorted(unwanted, key=unwanted.__getitem__, reverse=True):
                _ServerOps.remove_server(client, server, force=unwanted[server])

    def _drained(self, members: Members) -> list[int]:
        """Return the leaving nodes that no known member list names."""
        listed = set[str]().union(*self._listed.values(), *map(_addresses, self._clients.values()))
        return [node for node in members.leaving if NodeFiles(self._folder, node).url not in listed]

    def _stop_drained(self) -> None:
        # A cache that was created meanwhile may use them.
        self._search()
        self._begin_visits()

        with layout.change_lock(self._folder):
            for client in self._clients.values():
                _ServerOps.refresh(client)
            members = folders.members_of(self._folder)
            drained = self._drained(members) if members == self._members else []

            leaving = [node for node in members.leaving if node not in drained]
            layout.store_members(self._folder, members._replace(leaving=leaving))
            control.apply_faults(self._folder)


def _is_held_up_by(leaver: int, cache: Cache[Any]) -> bool:
    """Return whether a rebalance waits for a leaving server, and for none that stays."""
    _, leaving = _ServerOps.rebalancing(cache)
    down = {server.id for server in _ServerOps.peek(cache) if server.state == "down"}
    return leaver in _ServerOps.awaited_leavers(cache) and down <= set(leaving)


def _addresses(cache: Cache[Any]) -> set[str]:
    return {server.address for server in _ServerOps.peek(cache)}


def _incarnation(node: NodeFiles) -> list[str]:
    """Return lines that change when a server restarts, is flushed or is cut off. There are none if it is down."""
    lines = (control.send_command(node.socket, "INFO all") or "").splitlines()
    return [line for line in lines if line.startswith(("run_id:", "cmdstat_flush", "cmdstat_client|kill"))]
