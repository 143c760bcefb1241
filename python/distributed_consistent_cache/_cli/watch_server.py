"""The HTTP routes of `dccache fleet repair --watch --port`.

Invariant: no route shows a key or a password, so other machines may connect.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Final

from .._base.http_server import TEXT, HttpHandler, HttpServer
from .._base.text import escape_text
from .._core import CacheError
from .._report.metrics import CONTENT_TYPE
from .readiness import Readiness

_SHUTDOWN_POLL_SECONDS: Final = 0.2


@contextlib.contextmanager
def serve(host: str, port: int, metrics: Callable[[], str], readiness: Callable[[], Readiness]) -> Iterator[str]:
    """Answer in the background until the block ends, and yield the URL. Raises OSError if it cannot listen."""

    class Handler(HttpHandler):
        def do_GET(self) -> None:  # noqa: N802 - `http.server` names it
            try:
                self._route(self.path.partition("?")[0])
            except CacheError as error:
                self.respond(HTTPStatus.SERVICE_UNAVAILABLE, TEXT, f"{escape_text(str(error))}\n")

        def do_HEAD(self) -> None:  # noqa: N802
            self.do_GET()

        def _route(self, path: str) -> None:
            if path == "/metrics":
                self.respond(HTTPStatus.OK, CONTENT_TYPE, metrics())
            elif path == "/readyz":
                answer = readiness()
                status = HTTPStatus.OK if answer.is_ready else HTTPStatus.SERVICE_UNAVAILABLE
                self.respond(status, TEXT, f"{escape_text(str(answer))}\n")
            else:
                self.respond(HTTPStatus.NOT_FOUND, TEXT, "not found: try /metrics or /readyz\n")

    try:
        server = HttpServer(host, port, Handler)
    except OSError as error:
        raise OSError(f"cannot listen at {host}, port {port}: {error.strerror}; nothing was started") from None

    with server:
        threading.Thread(target=server.serve_forever, args=(_SHUTDOWN_POLL_SECONDS,), daemon=True).start()
        try:
            yield server.url
        finally:
            server.shutdown()
