"""`dccache fleet repair --watch`: a client that makes no calls, so that a fleet is repaired without an application.

The client's background thread does the work, as in any other client. This module prints what changes.

Invariant: it outlasts any outage of the servers, also at its start, and is safe to end at any time.
"""

import argparse
import contextlib
import json
import signal
import threading
import time
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, Final

from .._base.http_server import Response, serve
from .._base.text import escape_text, server_fields
from .._base.zones import tolerance_fields
from .._core import Cache, _label, _ServerOps
from .._report.command import port_number
from .._report.metrics import CONTENT_TYPE
from .caches import CacheName, review_briefly
from .readiness import Address, Readiness
from .watch_service import AllServices, Service

POLL_SECONDS: Final = 0.1
DEFAULT_HOST: Final = "127.0.0.1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare `--watch` and its options."""
    parser.add_argument(
        "--watch",
        action="store_true",
        help="run as a service until SIGTERM: wait for the cache, repair each server as soon as it returns, and print "
        "a line when a state changes",
    )
    parser.add_argument("--port", type=port_number, help="with --watch: serve /metrics and /readyz, and no keys")
    parser.add_argument("--host", help=f"the address for --port (default: {DEFAULT_HOST})")
    parser.add_argument(
        "--ready-for", metavar="URL", help="the server that /readyz is about, as in `fleet ready` (default: all)"
    )


def check_arguments(arguments: argparse.Namespace) -> None:
    """Raise ValueError for an option that would have no effect."""
    if arguments.port is not None and not arguments.watch:
        raise ValueError("--port needs --watch")
    if arguments.port is None and (arguments.host, arguments.ready_for) != (None, None):
        raise ValueError("--host and --ready-for need --watch and --port")


def run(arguments: argparse.Namespace, urls: list[str], prefix: str) -> int:
    """Repair until SIGTERM. Prints one line at the start, and one for each change."""
    server = None if arguments.ready_for is None else Address.parse(arguments.ready_for)
    service = AllServices(urls, prefix, server) if arguments.all else Service(urls, prefix, server)

    with _until_sigterm(), contextlib.closing(service), contextlib.ExitStack() as stack:
        if arguments.port is not None:
            # No route shows a key or a password, so other machines may connect.
            routes = {
                "/metrics": lambda: Response(service.metrics(), CONTENT_TYPE),
                "/readyz": lambda: _as_response(service.readiness()),
            }
            url = stack.enter_context(serve(arguments.host or DEFAULT_HOST, arguments.port, routes, is_local=False))
            if not arguments.json:
                print(f"Serving {url}metrics and {url}readyz", flush=True)

        review_briefly(urls, prefix, names_others=not arguments.all)
        _print_changes(service, as_json=arguments.json)
    return 0


def _as_response(answer: Readiness) -> Response:
    status = HTTPStatus.OK if answer.is_ready else HTTPStatus.SERVICE_UNAVAILABLE
    return Response(f"{escape_text(str(answer))}\n", status=status)


def _print_changes(services: Service | AllServices, *, as_json: bool) -> None:
    printed: dict[CacheName | None, str] = {}
    while True:
        for name, service in services.poll().items():
            summary, status = _observe(service)
            if name is not None:
                summary = f"{name}: {summary}"
                status |= name._asdict()

            if summary != printed.get(name):
                now = time.strftime("%Y-%m-%dT%H:%M:%S%z")
                print(json.dumps({"time": now, **status}) if as_json else f"{now}  {summary}", flush=True)
                printed[name] = summary
        time.sleep(POLL_SECONDS)


def _observe(service: Service) -> tuple[str, dict[str, Any]]:
    """Return the present state, as a line and as JSON fields."""
    if service.client is not None:
        status = fleet_status(service.client)
        return _summary(status), status

    absence = service.absence
    status = {"well": False, "waiting": absence.message, "servers": [], **absence.fields()}
    return f"waiting: {escape_text(absence.message)}", status


class _Terminated(BaseException):
    """The process has received SIGTERM."""


@contextlib.contextmanager
def _until_sigterm() -> Iterator[None]:
    """End the block at SIGTERM. The first process of a container would otherwise ignore that signal."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        raise _Terminated

    previous = signal.signal(signal.SIGTERM, terminate)
    try:
        with contextlib.suppress(_Terminated):
            yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def fleet_status(cache: Cache[Any]) -> dict[str, Any]:
    """Return the status as plain types. It is `well` if every server is in sync and no keys are moving."""
    statuses = _ServerOps.peek(cache)
    servers = [server_fields(server) for server in statuses]
    placement = _ServerOps.placement(cache)
    is_rebalancing = placement["is_rebalancing"]
    is_healthy = all(server["state"] == "live" for server in servers) and not is_rebalancing
    return {
        "well": is_healthy,
        "replicas": placement["replicas"],
        "next_replicas": placement["next_replicas"],
        **tolerance_fields(statuses),
        "rebalancing": is_rebalancing,
        "waits_for": _ServerOps.awaited_leavers(cache),
        "servers": servers,
    }


def _summary(status: dict[str, Any]) -> str:
    servers = status["servers"]
    problems = [
        f"server {server['id']} ({escape_text(server['url'])}): {_label(server['state'])}"
        for server in servers
        if server["state"] != "live"
    ]
    moving = ["keys are moving"] if status["rebalancing"] else []
    return "; ".join([f"{len(servers) - len(problems)} of {len(servers)} live", *problems, *moving])
