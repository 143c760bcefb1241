"""Serves a report over HTTP: the dashboard at `/`, `/report.json` and `/metrics`.

Invariant: it only reads. Requests share one recent report, so their number does not load the servers. On a loopback
address it answers only to local host names, which keeps other sites' pages out (DNS rebinding).
"""

import ipaddress
import json
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from .._base.http_server import Response
from .._core import Cache
from . import metrics
from .build import Report, read_report
from .page import as_page, as_parts

_REPORT_AGE_MAX_SECONDS: Final = 2.0
_JSON: Final = "application/json"


def is_local(host: str) -> bool:
    """Return whether a host name or address can only mean this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().removesuffix(".").rpartition(".")[2] == "localhost"


class ReportRoutes:
    """The responses about one cache."""

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = cache
        self._lock = threading.Lock()
        self._report: Report | None = None
        self._read_at = 0.0

    def report(self) -> Report:
        """Return a recent report."""
        with self._lock:
            if self._report is None or time.monotonic() - self._read_at > _REPORT_AGE_MAX_SECONDS:
                self._report = read_report(self._cache)
                self._read_at = time.monotonic()
            return self._report

    def by_path(self) -> dict[str, Callable[[], Response]]:
        return {
            "/": self._page,
            "/parts.json": lambda: Response(json.dumps(as_parts(self.report())), _JSON),
            "/report.json": lambda: Response(json.dumps(self.report()), _JSON),
            "/metrics": lambda: Response(metrics.as_metrics(self.report()), metrics.CONTENT_TYPE),
        }

    def _page(self) -> Response:
        nonce = secrets.token_urlsafe()
        policy = (
            f"default-src 'none'; style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; "
            "connect-src 'self'; img-src data:; frame-ancestors 'none'"
        )
        page = as_page(self.report(), nonce)
        return Response(page, "text/html; charset=utf-8", headers={"Content-Security-Policy": policy})
