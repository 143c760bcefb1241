"""The state of `dccache fleet repair --watch`: waiting for a cache, or repairing it.

Invariant: it never creates a cache, which would fix its replicas before the application has chosen them.
"""

import time
from collections.abc import Iterator
from typing import Any, Final

from .._core import Cache, CacheError, _ServerOps, look_at_servers
from .absence import Absence, each_url, explain_absence, is_no_such_cache
from .readiness import Address, Readiness, judge_absence, judge_cache

RETRY_SECONDS: Final = 1.0
# Finding out why there is no cache scans the servers' keys, so the service spends at most this share of its time on it.
SCAN_SHARE: Final = 0.1

_WAITING: Final = """\
# HELP dcc_repair_waiting 1 while the repair service waits for its servers to answer, or for a cache on them.
# TYPE dcc_repair_waiting gauge
dcc_repair_waiting{{reason="servers"}} {servers:d}
dcc_repair_waiting{{reason="cache"}} {cache:d}
"""


class Service:
    """One thread connects it. Any thread may call `readiness` and `metrics`."""

    def __init__(self, urls: list[str], prefix: str, server: Address | None) -> None:
        """server: the one that `readiness` is about, or None for all."""
        self._urls = urls
        self._prefix = prefix
        self._server = server

        self.client: Cache[Any] | None = None
        self._absence = Absence("the servers have not answered yet", silent=("all",))

    def connect(self) -> Iterator[Absence]:
        """Wait for the cache and set `client`, which starts the repair. Yields the reason after each failed attempt."""
        next_scan = 0.0
        while True:
            try:
                self.client = self._open()
            except CacheError as error:
                if time.monotonic() >= next_scan or not is_no_such_cache(error):
                    self._absence = explain_absence(error, self._urls, self._prefix)
                    next_scan = time.monotonic() + self._absence.scan_seconds / SCAN_SHARE
            else:
                return

            yield self._absence
            time.sleep(RETRY_SECONDS)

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

        absence = self._absence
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
        if self.client is not None:
            return _WAITING.format(servers=False, cache=False) + self.client.metrics()

        is_silent = bool(self._absence.silent)
        return _WAITING.format(servers=is_silent, cache=not is_silent) + "# EOF\n"
