"""The state of `dccache fleet repair --watch`: waiting for a cache, or repairing it.

Invariant: it never creates a cache, which would fix its replicas before the application has chosen them.
"""

import time
from typing import Any, Final

from .._core import Cache, CacheError, _ServerOps, look_at_servers
from .absence import Absence, each_url, explain_absence, is_no_such_cache
from .caches import CacheName, find_caches, with_all_members
from .readiness import Address, Readiness, check, combine, judge_absence, judge_cache
from .unused_caches import why_unused

RETRY_SECONDS: Final = 1.0
# Finding out why there is no cache scans the servers' keys, so the service spends at most this share of its time on it.
SCAN_SHARE: Final = 0.1
# The search for further caches never ends, so it gets less.
SEARCH_SHARE: Final = 0.01
SEARCH_PAUSE_SECONDS_MIN: Final = 5.0

_SEARCHING: Final = "the servers are being searched for caches"
_WAITING: Final = """\
# HELP dcc_repair_waiting 1 while the repair service waits for its servers to answer, or for a cache on them.
# TYPE dcc_repair_waiting gauge
dcc_repair_waiting{{reason="servers"}} {servers:d}
dcc_repair_waiting{{reason="cache"}} {cache:d}
# HELP dcc_repair_unready_caches The caches of the repair service with a server that is not live, or with moving keys.
# TYPE dcc_repair_unready_caches gauge
dcc_repair_unready_caches {unready}
"""


class Service:
    """One thread connects it. Any thread may call `readiness` and `metrics`."""

    def __init__(self, urls: list[str], prefix: str, server: Address | None, *, is_selected: bool = True) -> None:
        """server: the one that `readiness` is about, or None for all."""
        self._urls = urls
        self._prefix = prefix
        self._server = server
        self._is_selected = is_selected

        # Whether `--all` leaves the cache out.
        self.is_unused = False
        self.client: Cache[Any] | None = None
        self.absence = Absence("the servers have not answered yet", silent=("all",))
        self._next_attempt = 0.0
        self._next_scan = 0.0

    def poll(self) -> "dict[CacheName | None, Service]":
        """Try to set `client`, which starts the repair. Returns this service, as `AllServices.poll` would."""
        if time.monotonic() >= self._next_attempt:
            self._attempt()
            self._next_attempt = time.monotonic() + RETRY_SECONDS
        return {None: self}

    def _attempt(self) -> None:
        try:
            self.client = self._open() if self.client is None else self.client
        except CacheError as error:
            reason = "" if self._is_selected else why_unused(error)
            if reason:
                self.absence = Absence(f"left out: {reason}")
            elif time.monotonic() >= self._next_scan or not is_no_such_cache(error):
                self.absence = explain_absence(error, self._urls, self._prefix)
                self._next_scan = time.monotonic() + self.absence.scan_seconds / SCAN_SHARE
        else:
            reason = "" if self._is_selected else why_unused(self.client)
        self.is_unused = bool(reason)

    def close(self) -> None:
        if self.client is not None:
            self.client.close()

    def _open(self) -> Cache[Any]:
        with look_at_servers(self._urls, prefix=self._prefix) as observer:
            # If every server loses the member list just now, this client stores it again with these replicas.
            replicas = min(observer.replicas, len(each_url(self._urls)))
        return _ServerOps.connect_for_repair(self._urls, self._prefix, replicas)

    def readiness(self) -> Readiness:
        """Ask the servers before answering "ready": one may have restarted since the last heartbeat."""
        if self.client is not None:
            _ServerOps.refresh(self.client)
            return judge_cache(self.client, self._server)

        absence = self.absence
        if absence.is_new_fleet:
            try:
                with look_at_servers(self._urls, prefix=self._prefix) as observer:
                    return judge_cache(observer, self._server)
            except CacheError as error:
                if not is_no_such_cache(error):
                    return Readiness(False, str(error))
        return judge_absence(absence, self._urls, self._server)

    def metrics(self) -> str:
        """Return OpenMetrics text."""
        return _metrics([self])


def _metrics(services: list[Service]) -> str:
    """Return the gauges of all these services, and the metrics of the first cache. All have the same servers."""
    clients = [service.client for service in services if service.client is not None]
    are_silent = [bool(service.absence.silent) for service in services if service.client is None]
    unready = sum(not judge_cache(client, None).is_ready for client in clients)
    gauges = _WAITING.format(servers=any(are_silent) or not services, cache=not all(are_silent), unready=unready)
    return gauges + (clients[0].metrics() if clients else "# EOF\n")


class AllServices:
    """A `Service` for every cache on the servers. Only `poll` scans."""

    def __init__(self, urls: list[str], prefix: str, server: Address | None) -> None:
        self._urls = urls
        self._server = server
        self._selected = CacheName.selected(urls, prefix)
        # Other threads read this, so it is replaced and never changed.
        self._services: dict[CacheName, Service] = {}
        self._problem = _SEARCHING
        self._next_search = 0.0
        self._searched: set[str] = set()

    def poll(self) -> dict[CacheName | None, Service]:
        """Search if that is due, or a server is back. Returns the service of each cache."""
        reached = self._reached()
        returned = list(reached - self._searched)
        if returned and (self._server is None or self._server.position_in(returned) is not None):
            self._problem = _SEARCHING
        if returned or time.monotonic() >= self._next_search:
            self._search()
        self._searched = reached

        for service in self._services.values():
            service.poll()
        return dict(self._services.items())

    def _new(self, name: CacheName) -> Service:
        urls = name.urls(self._urls if name == self._selected else with_all_members(self._urls, self._selected.prefix))
        return Service(urls, name.prefix, name.address(self._server), is_selected=name == self._selected)

    def _in_use(self) -> dict[CacheName, Service]:
        return {name: service for name, service in self._services.items() if not service.is_unused}

    def _reached(self) -> set[str]:
        clients = [service.client for service in self._services.values() if service.client is not None]
        return {server.url for client in clients for server in _ServerOps.peek(client) if server.state != "down"}

    def _search(self) -> None:
        began = time.monotonic()
        names = {name for name, service in self._in_use().items() if service.client is not None}
        try:
            names.update(find_caches(self._urls))
        except CacheError as error:
            problem = str(error)
            pause = RETRY_SECONDS
        else:
            problem = ""
            pause = max(SEARCH_PAUSE_SECONDS_MIN, (time.monotonic() - began) / (SEARCH_SHARE if names else SCAN_SHARE))

        before = self._services
        self._services = {name: before.get(name) or self._new(name) for name in sorted(names) or [self._selected]}
        for name in before.keys() - self._services.keys():
            before[name].close()
        self._problem = problem
        self._next_search = time.monotonic() + pause

    def close(self) -> None:
        for service in self._services.values():
            service.close()

    def readiness(self) -> Readiness:
        """Every cache must be ready."""
        if problem := self._problem:
            return Readiness(False, problem)
        if services := self._in_use():
            return combine({name: service.readiness() for name, service in services.items()})
        return check(self._urls, self._selected.prefix, self._server, is_only_cache=True)

    def metrics(self) -> str:
        """Return OpenMetrics text, with the selected cache's details."""
        services = self._in_use()
        return _metrics([services[name] for name in sorted(services, key=lambda name: name != self._selected)])
