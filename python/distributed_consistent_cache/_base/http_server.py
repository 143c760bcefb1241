"""The HTTP server of the commands that listen on a port. Import it late: `http.server` is slow to import."""

import socket
import socketserver
import sys
from collections.abc import Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Final

TEXT: Final = "text/plain; charset=utf-8"


class HttpServer(socketserver.ThreadingTCPServer):
    """Listens from its creation, and answers during `serve_forever`. Raises OSError if it cannot listen."""

    daemon_threads = True
    # On Windows this would allow two servers on one port.
    allow_reuse_address = sys.platform != "win32"

    def __init__(self, host: str, port: int, handler: type["HttpHandler"]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), handler)
        self.url = f"http://{f'[{host}]' if ':' in host else host}:{self.server_address[1]}/"

    def handle_error(self, request: Any, client_address: Any) -> None:
        # A client that disconnects is not an error.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class HttpHandler(BaseHTTPRequestHandler):
    """Answers one request."""

    timeout = 10

    def respond(self, status: HTTPStatus, content_type: str, text: str, extra: Mapping[str, str] | None = None) -> None:
        """Send a response that is never cached. extra: further headers."""
        body = text.encode(errors="backslashreplace")
        headers = {
            "Content-Type": content_type,
            "Content-Length": str(len(body)),
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
            **(extra or {}),
        }

        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class names it
        """Log no requests."""
