"""Serves a report over HTTP: the dashboard at `/`, `/report.json` and `/metrics`.

Invariant: it only reads. Requests share one recent report, so their number does not load the servers. On a loopback
address it answers only to local host names, which keeps other sites' pages out (DNS rebinding).
"""

import ipaddress
import json
import secrets
import threading
import time
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

from .._base.http_server import TEXT, HttpHandler, HttpServer
from .._core import Cache, CacheError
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


class ReportServer(HttpServer):
    """Serves the report of one cache."""

    def __init__(self, cache: Cache[Any], host: str, port: int) -> None:
        super().__init__(host, port, _Handler)
        self.is_local = is_local(host)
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


class _Handler(HttpHandler):
    server: ReportServer

    def do_GET(self) -> None:  # noqa: N802 - `http.server` names it
        nonce = secrets.token_urlsafe()
        try:
            status, content_type, text = self._route(nonce)
        except CacheError as error:
            status = HTTPStatus.SERVICE_UNAVAILABLE
            content_type = TEXT
            text = str(error)

        policy = (
            f"default-src 'none'; style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; "
            "connect-src 'self'; img-src data:; frame-ancestors 'none'"
        )
        self.respond(status, content_type, text, {"Content-Security-Policy": policy})

    def _route(self, nonce: str) -> tuple[HTTPStatus, str, str]:
        if self.server.is_local and not self._has_local_host_header():
            return HTTPStatus.FORBIDDEN, TEXT, "this server answers only to localhost and loopback addresses"

        match self.path.partition("?")[0]:
            case "/":
                return HTTPStatus.OK, "text/html; charset=utf-8", as_page(self.server.report(), nonce)
            case "/parts.json":
                return HTTPStatus.OK, _JSON, json.dumps(as_parts(self.server.report()))
            case "/report.json":
                return HTTPStatus.OK, _JSON, json.dumps(self.server.report())
            case "/metrics":
                return HTTPStatus.OK, metrics.CONTENT_TYPE, metrics.as_metrics(self.server.report())
        return HTTPStatus.NOT_FOUND, TEXT, "not found: try /, /report.json or /metrics"

    def _has_local_host_header(self) -> bool:
        try:
            return is_local(urlsplit(f"//{self.headers.get('Host', '')}").hostname or "")
        except ValueError:
            return False
