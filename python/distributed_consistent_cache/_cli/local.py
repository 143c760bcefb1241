"""The `local` command: the servers that `Cache.local` starts for this user on this host.

    list     which run
    status   how one is
    start    have one run also while nobody uses it, and say what memory it has
    stop     take that back, and end it if nobody uses it

Promise: a server that is used is never ended.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

from .. import Cache, CacheError
from .._text import all_shown, duration, size, tables, tell_error

if sys.platform != "win32":
    import fcntl

    from .. import _local
    from .._local import supervisor

# What is printed as JSON, the same as text, and the exit code.
Said: TypeAlias = tuple[dict[str, Any], str, int]

HELP: Final = "look after the servers that Cache.local starts on this host"

EXIT_FAILED: Final = 1
EXIT_NOT_SO: Final = 3

SECONDS_TO_END: Final = 10.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare its actions and their options."""
    actions = parser.add_subparsers(dest="action", metavar="action", required=True)
    for action, what in (
        ("list", "tell which servers run"),
        ("status", "tell how one is"),
        ("start", "have one run until `stop`, also while nobody uses it"),
        ("stop", "end one that nobody uses; one that is used ends after its last user"),
    ):
        of_action = actions.add_parser(action, help=what, description=what)
        if action != "list":
            of_action.add_argument("name", metavar="NAME", help="as for Cache.local")
        if action == "start":
            of_action.add_argument(
                "--memory", metavar="SIZE", help="what it may use, such as 1GiB; else 256MiB, or as it is"
            )
        of_action.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
        of_action.set_defaults(parser=of_action)
    parser.epilog = (
        "Exit code: 0 if it is so, 3 if the server of `status` does not run or that of `stop` is used, 1 if it cannot "
        "be done, 2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Do it and report."""
    parser: argparse.ArgumentParser = arguments.parser
    try:
        if sys.platform == "win32":
            raise CacheError("Cache.local is not for Windows: run a server, and use Cache.connect and `dccache fleet`")
        said, text, code = ACTIONS[arguments.action](arguments)
    except ValueError as error:
        parser.error(str(error))
    except CacheError as error:
        tell_error(error, as_json=arguments.json)
        return EXIT_FAILED
    print(json.dumps(said) if arguments.json else text)
    return code


def look(folder: Path) -> dict[str, Any]:
    """How the server of a folder is, in plain types: times in seconds, sizes in bytes."""
    wanted = supervisor.settings(folder)
    where = folder / supervisor.SOCKET
    lines = (supervisor.ask(where, "INFO") or "").splitlines()
    told = dict(line.split(":", 1) for line in lines if ":" in line)
    said = {"name": str(wanted.get("name", "")), "runs": bool(told), "stays": wanted.get("stays") is True}
    if told:
        said |= {
            "url": f"unix://{where}",
            "version": f"{told.get('server_name', 'redis')} {told.get('valkey_version') or told.get('redis_version')}",
            "seconds": int(told["uptime_in_seconds"]),
            "caches": supervisor.clients(where),
            "bytes_used": int(told["used_memory"]),
            "bytes_max": int(told["maxmemory"]),
            "evicted": int(told["evicted_keys"]),
        }
    return said


def _list(_: argparse.Namespace) -> Said:
    folders = sorted(_local.home().glob(f"*/{supervisor.SETTINGS}"))
    servers = [server for server in (look(path.parent) for path in folders) if server["runs"]]
    return {"servers": servers}, list_text(all_shown(servers)), 0


def list_text(servers: list[dict[str, Any]]) -> str:
    """A table of those that run."""
    if not servers:
        return "No server of Cache.local runs for this user."
    headers = ["name", "caches", "used", "of", "evicted", "runs for", "stays"]
    rows = [
        [
            server["name"],
            f"{server['caches']:,}",
            size(server["bytes_used"]),
            size(server["bytes_max"]),
            f"{server['evicted']:,}",
            duration(server["seconds"]),
            "yes" if server["stays"] else "no",
        ]
        for server in servers
    ]
    return tables(headers, rows)


def _status(arguments: argparse.Namespace) -> Said:
    server = look(_local.folder_of(arguments.name))
    if not server["runs"]:
        return server | {"name": arguments.name}, "It does not run. Cache.local starts it.", EXIT_NOT_SO
    said = all_shown(server)
    return server, "\n".join([list_text([said]), "", said["version"], said["url"]]), 0


def _start(arguments: argparse.Namespace) -> Said:
    memory = {} if arguments.memory is None else {"memory": arguments.memory}
    with Cache.local(arguments.name, **memory):
        _local.want(_local.folder_of(arguments.name), stays=True)
        return _status(arguments)


def _stop(arguments: argparse.Namespace) -> Said:
    folder = _local.folder_of(arguments.name)
    if (folder / supervisor.SETTINGS).exists():
        _local.want(folder, stays=False)
        _end(folder)
    server = look(folder)
    if server["runs"]:
        return server, f"It is used, and ends {supervisor.SECONDS_ALONE:g} seconds after its last user.", EXIT_NOT_SO
    return server | {"name": arguments.name}, "It does not run.", 0


def _end(folder: Path) -> None:
    """Ends a server, unless it is used."""
    users = supervisor.open_lock(folder / supervisor.USERS)
    try:
        is_used = not supervisor.take(users, fcntl.LOCK_EX) or supervisor.clients(folder / supervisor.SOCKET) > 0
    finally:
        # Its keeper looks again before it goes.
        os.close(users)
    if is_used:
        return
    supervisor.ask(folder / supervisor.SOCKET, "SHUTDOWN NOSAVE")
    began = time.monotonic()
    while supervisor.answers(folder / supervisor.SOCKET) and time.monotonic() - began < SECONDS_TO_END:
        time.sleep(0.01)


ACTIONS: Final[Mapping[str, Callable[[argparse.Namespace], Said]]] = {
    "list": _list,
    "status": _status,
    "start": _start,
    "stop": _stop,
}
