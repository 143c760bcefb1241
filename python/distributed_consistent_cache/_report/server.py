"""Serves a report over HTTP: the dashboard at `/`, `/report.json` and `/metrics`.

Invariant: it only reads. Requests share one recent report, so their number does not load the servers. On a loopback
address it answers only to local host names, which keeps other sites' pages out (DNS rebinding).
"""

import ipaddress
import json
import secrets
import socket
import socketserver
import sys
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Final
from urllib.parse import urlsplit

from .._core import Cache, CacheError
from . import metrics
from .build import Report, read_report
from .page import as_page, as_parts

_REPORT_AGE_MAX_SECONDS: Final = 2.0
_TEXT: Final = "text/plain; charset=utf-8"
_JSON: Final = "application/json"


def is_local(host: str) -> bool:
    """Return whether a host name or address can only mean this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().removesuffix(".").rpartition(".")[2] == "localhost"


class ReportServer(socketserver.ThreadingTCPServer):
    """Listens from its creation, and answers during `serve_forever`. Raises OSError if it cannot listen."""

    daemon_threads = True
    # On Windows this would allow two servers on one port.
    allow_reuse_address = sys.platform != "win32"

    def __init__(self, cache: Cache[Any], host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Handler)
        self.is_local = is_local(host)
        self.url = f"http://{f'[{host}]' if ':' in host else host}:{self.server_address[1]}/"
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

    def handle_error(self, request: Any, client_address: Any) -> None:
        # A client that disconnects is not an error.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    server: ReportServer
    timeout = 10

    def do_GET(self) -> None:
        nonce = secrets.token_urlsafe()
        try:
            status, content_type, text = self._route(nonce)
        except CacheError as error:
            status = HTTPStatus.SERVICE_UNAVAILABLE
            content_type = _TEXT
            text = str(error)

        body = text.encode(errors="backslashreplace")
        headers = {
            "Content-Type": content_type,
            "Content-Length": str(len(body)),
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
            "Content-Security-Policy": f"default-src 'none'; style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; "
            "connect-src 'self'; img-src data:; frame-ancestors 'none'",
        }

        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def _route(self, nonce: str) -> tuple[HTTPStatus, str, str]:
        if self.server.is_local and not self._has_local_host_header():
            return HTTPStatus.FORBIDDEN, _TEXT, "this server answers only to localhost and loopback addresses"

        match self.path.partition("?")[0]:
            case "/":
                return HTTPStatus.OK, "text/html; charset=utf-8", as_page(self.server.report(), nonce)
            case "/parts.json":
                return HTTPStatus.OK, _JSON, json.dumps(as_parts(self.server.report()))
            case "/report.json":
                return HTTPStatus.OK, _JSON, json.dumps(self.server.report())
            case "/metrics":
                return HTTPStatus.OK, metrics.CONTENT_TYPE, metrics.as_metrics(self.server.report())
        return HTTPStatus.NOT_FOUND, _TEXT, "not found: try /, /report.json or /metrics"

    def _has_local_host_header(self) -> bool:
        try:
            return is_local(urlsplit(f"//{self.headers.get('Host', '')}").hostname or "")
        except ValueError:
            return False

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class names it
        """Log no requests."""
