"""The HTTP server of the commands that listen on a port. The native server limits its clients' number, time and bytes.

Each route has one thread, so a slow route delays no other.
"""

import contextlib
import functools
import os
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import NamedTuple

from .._core import CacheError, _HttpServer
from .text import escape_text


class Response(NamedTuple):
    """What a route returns."""

    text: str
    content_type: str = "text/plain; charset=utf-8"
    status: HTTPStatus = HTTPStatus.OK
    headers: Mapping[str, str] = {}


@contextlib.contextmanager
def serve(host: str, port: int, routes: Mapping[str, Callable[[], Response]], *, is_local: bool) -> Iterator[str]:
    """Answer in the background until the block ends, and yield the URL. Raises OSError if it cannot listen.

    is_local: accept only this machine's names in the Host header.
    """
    try:
        server = _HttpServer(host or "0.0.0.0", port, list(routes), is_local)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else "the host is unknown"
        raise OSError(f"cannot listen at {host}, port {port}: {reason}; nothing was started") from None

    with contextlib.closing(server):
        for path, route in routes.items():
            threading.Thread(target=server.answer, args=(path, functools.partial(_call, route)), daemon=True).start()
        yield f"http://{f'[{host}]' if ':' in host else host}:{server.port()}/"


def _call(route: Callable[[], Response]) -> tuple[int, dict[str, str], bytes]:
    try:
        response = route()
    except CacheError as error:
        response = Response(f"{escape_text(str(error))}\n", status=HTTPStatus.SERVICE_UNAVAILABLE)
    except Exception:  # noqa: BLE001 - the route's thread must answer the next request
        traceback.print_exc()
        response = Response(
            "the request has failed: see the command's output\n", status=HTTPStatus.INTERNAL_SERVER_ERROR
        )

    headers = {"Content-Type": response.content_type, **response.headers}
    return response.status, headers, response.text.encode(errors="backslashreplace")
