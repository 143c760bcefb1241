"""Whether a rolling restart may go on: the rule behind `dccache fleet ready` and the repair service's `/readyz`.

A server is ready if it is a `live` member, or if the fleet is new. One that answers `PING` is not: until it has been
refilled, the next restart loses the keys that the two servers share.

Invariant: while there is a cache, a dead server makes no other server unready.
"""

import argparse
import contextlib
import json
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

from .._base.text import escape_text, pluralize, wrapped
from .._core import Cache, CacheError, ServerStatus, _Deployment, _label, _ServerOps, look_at_servers, mask_urls
from .absence import Absence, each_url, explain_absence

RETRY_SECONDS: Final = 0.5


class Readiness(NamedTuple):
    """The answer, and its reason for the operator."""

    is_ready: bool
    reason: str

    def __str__(self) -> str:
        return f"{'ready' if self.is_ready else 'not ready'}: {self.reason}"


class Address(NamedTuple):
    """The parts of a URL that identify a server. A Unix socket has its path as the host, and no port."""

    host: str
    port: int | None
    database: int
    has_default_port: bool = False

    @classmethod
    def parse(cls, url: str) -> Self:
        """Raises ValueError unless the URL names one server."""
        if len(each_url([url])) > 1:
            raise ValueError("invalid URL: name one server, not a list. The list belongs in --server")

        servers = _Deployment.parse(url)
        if servers.sentinels or not servers.data_nodes:
            raise ValueError("invalid URL: name one server, such as valkey://cache-1.example:6379")
        (node,) = servers.data_nodes
        has_default_port = node.port is not None and f":{node.port}" not in mask_urls(url)
        return cls(node.path or (node.host or "").lower(), node.port, node.database, has_default_port)

    def position_in(self, urls: list[str]) -> int | None:
        """Return the index of this server's URL, which may have another name for its host.

        A server that is listed once may also have another database, or any port if this address names none.
        """
        listed = [Address.parse(url) for url in urls]
        for index, other in enumerate(listed):
            if other[:3] == self[:3]:
                return index
        if self.port is None:
            return None

        ips = _resolve(self.host)
        may_match = [
            (index, other) for index, other in enumerate(listed) if self.has_default_port or other.port == self.port
        ]
        on_host = [
            (index, other) for index, other in may_match if other.host == self.host or ips & _resolve(other.host)
        ]
        for index, other in on_host:
            if (other.port, other.database) == (self.port, self.database):
                return index
        return on_host[0][0] if len(on_host) == 1 else None

    def position_among(self, members: Sequence[ServerStatus]) -> int | None:
        """Return the index of the member that is reached at this address, or that has joined with it."""
        position = self.position_in([member.url for member in members])
        return self.position_in([member.address for member in members]) if position is None else position


def _resolve(host: str) -> set[object]:
    try:
        return {address[0] for *_, address in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()


def judge_cache(cache: Cache[Any], server: Address | None) -> Readiness:
    """Judge one server by this client's last heartbeat. With None, all must be ready, and no keys may be moving."""
    members = _ServerOps.peek(cache)
    joining, _ = _ServerOps.rebalancing(cache)

    if server is None:
        if problems := [_state_of(member) for member in members if member.state != "live"]:
            return Readiness(False, "; ".join(problems))
        if _ServerOps.placement(cache)["is_rebalancing"]:
            return Readiness(False, "keys are moving")
        return Readiness(True, f"{pluralize(len(members), 'server')}, all live")

    position = server.position_among(members)
    if position is None:
        names = ", ".join(member.url for member in members)
        return Readiness(False, f"this server is not a member. Add it with `dccache fleet add`, or name one of {names}")

    member = members[position]
    if member.state == "live" and member.id in joining:
        return Readiness(False, f"server {member.id} ({member.url}) is joining, and keys are moving")
    return Readiness(member.state == "live", _state_of(member))


def _state_of(member: ServerStatus) -> str:
    trouble = f" ({member.trouble})" if member.trouble else ""
    return f"server {member.id} ({member.url}): {_label(member.state)}{trouble}"


def judge_absence(absence: Absence, urls: list[str], server: Address | None) -> Readiness:
    """Judge one server, or all, while there is no cache."""
    urls = each_url(urls)
    if len(urls) == 1 and not absence.silent:
        return Readiness(False, f"{absence.message}. If the fleet is new, list all its servers")
    if absence.is_new_fleet and server is not None and server.position_in(urls) is None:
        return Readiness(False, "the fleet is new, and this server is not among its URLs")
    return Readiness(absence.is_new_fleet, absence.message)


def combine(answers: Mapping[Any, Readiness]) -> Readiness:
    """Return the answer for several caches, by their names. Only the unready ones are named, if there are any."""
    unready = {name: answer for name, answer in answers.items() if not answer.is_ready}
    return Readiness(
        not unready, "; ".join(f"{name}: {answer.reason}" for name, answer in (unready or answers).items())
    )


def check(urls: list[str], prefix: str, server: Address | None, *, is_only_cache: bool = False) -> Readiness:
    """Ask the servers once. Changes nothing. is_only_cache: a search has found no other prefix that is in use."""
    try:
        with look_at_servers(urls, prefix=prefix) as observer:
            is_ready, reason = judge_cache(observer, server)
            return Readiness(is_ready, ". Warning: ".join([reason, *_ServerOps.shortfalls(observer)]))
    except CacheError as error:
        return judge_absence(explain_absence(error, urls, prefix, is_only_cache=is_only_cache), urls, server)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options of `fleet ready`."""
    parser.add_argument(
        "url", metavar="URL", nargs="?", help="the server to judge (default: all must be live, and no keys moving)"
    )
    parser.add_argument("--wait", metavar="SECONDS", type=_seconds, default=0, help="keep asking for this long")
    parser.epilog = (
        "A fleet is new if all its servers answer and hold no cache, so list them all with --server. Changes nothing. "
        "Exit code: 0 if ready, 3 if not, 2 for wrong usage, 130 if interrupted."
    )


def _seconds(text: str) -> float:
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise argparse.ArgumentTypeError("must be a number of seconds, such as 600")


def run(arguments: argparse.Namespace, ask: Callable[[Address | None], Readiness]) -> bool:
    """Print the answer of `fleet ready`, and return whether it is "ready"."""
    server = None if arguments.url is None else Address.parse(arguments.url)

    deadline = time.monotonic() + arguments.wait
    while not (answer := ask(server)).is_ready and time.monotonic() < deadline:
        time.sleep(RETRY_SECONDS)

    fields = {"ready": answer.is_ready, "reason": answer.reason}
    print(json.dumps(fields) if arguments.json else wrapped(escape_text(str(answer))))
    return answer.is_ready
