"""The `local` command: manages the servers that `Cache.local` starts for this user on this host.

    list     the running servers
    status   the state of one server
    start    keep a server running even without users, and set its memory limit
    stop     undo `start`, and stop the server if it has no users

Invariant: a server that is in use is never stopped.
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
from .._options import local_name
from .._text import all_shown, duration, size, tables, tell_error

if sys.platform != "win32":
    import fcntl

    from .. import _local
    from .._local import supervisor

# The result of an action: as JSON, as text, and its exit code.
Said: TypeAlias = tuple[dict[str, Any], str, int]

HELP: Final = "manage the servers that Cache.local starts on this host"

EXIT_FAILED: Final = 1
EXIT_NOT_SO: Final = 3

SECONDS_TO_END: Final = 10.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's actions and their options."""
    actions = parser.add_subparsers(dest="action", metavar="action", required=True)
    for action, what in (
        ("list", "list the running servers"),
        ("status", "show the state of a server"),
        ("start", "start a server and keep it running until `stop`, even while it is unused"),
        ("stop", "stop an unused server; one that is in use stops after its last user"),
    ):
        subparser = actions.add_parser(action, help=what, description=what)
        if action != "list":
            subparser.add_argument("location", metavar="NAME", help="a name as for Cache.local, or local://NAME")
        if action == "start":
            subparser.add_argument(
                "--memory", metavar="SIZE", help="memory limit, such as 1GiB (default: unchanged, or 256MiB)"
            )
        subparser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
        subparser.set_defaults(parser=subparser)
    parser.epilog = (
        "Exit code: 0 on success, 3 if `status` finds no running server or `stop` finds it in use, 1 on failure, "
        "2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the action and print its result."""
    parser: argparse.ArgumentParser = arguments.parser
    try:
        if sys.platform == "win32":
            raise CacheError(
                "Cache.local is not available on Windows: run a server, and use Cache.connect and `dccache fleet`"
            )
        if arguments.action != "list":
            arguments.name = local_name(arguments.location)
        result, text, code = ACTIONS[arguments.action](arguments)
    except ValueError as error:
        parser.error(str(error))
    except CacheError as error:
        tell_error(error, as_json=arguments.json)
        return EXIT_FAILED
    print(json.dumps(result) if arguments.json else text)
    return code


def look(folder: Path) -> dict[str, Any]:
    """Return the status of a folder's server as plain types, with times in seconds and sizes in bytes."""
    settings = supervisor.settings(folder)
    where = folder / supervisor.SOCKET
    lines = (supervisor.send_command(where, "INFO") or "").splitlines()
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    result = {"name": str(settings.get("name", "")), "runs": bool(info), "stays": settings.get("stays") is True}
    if info:
        result |= {
            "url": f"unix://{where}",
            "version": f"{info.get('server_name', 'redis')} {info.get('valkey_version') or info.get('redis_version')}",
            "seconds": int(info["uptime_in_seconds"]),
            "caches": supervisor.count_clients(where),
            "bytes_used": int(info["used_memory"]),
            "bytes_max": int(info["maxmemory"]),
            "evicted": int(info["evicted_keys"]),
        }
    return result


def _list(_: argparse.Namespace) -> Said:
    folders = sorted(_local.home().glob(f"*/{supervisor.SETTINGS}"))
    servers = [server for server in (look(path.parent) for path in folders) if server["runs"]]
    return {"servers": servers}, list_text(all_shown(servers)), 0


def list_text(servers: list[dict[str, Any]]) -> str:
    """Format a table of the running servers."""
    if not servers:
        return "No Cache.local server is running for this user."
    headers = ["name", "caches", "used", "limit", "evicted", "uptime", "kept running"]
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
        return server | {"name": arguments.name}, "The server is not running. Cache.local starts it.", EXIT_NOT_SO
    result = all_shown(server)
    return server, "\n".join([list_text([result]), "", result["version"], result["url"]]), 0


def _start(arguments: argparse.Namespace) -> Said:
    memory = {} if arguments.memory is None else {"memory": arguments.memory}
    with Cache.local(arguments.location, **memory):
        _local.update_settings(_local.folder_of(arguments.name), stays=True)
        return _status(arguments)


def _stop(arguments: argparse.Namespace) -> Said:
    folder = _local.folder_of(arguments.name)
    if (folder / supervisor.SETTINGS).exists():
        _local.update_settings(folder, stays=False)
        _shut_down(folder)
    server = look(folder)
    if server["runs"]:
        return (
            server,
            f"The server is in use. It stops {supervisor.IDLE_SECONDS:g} seconds after its last user.",
            EXIT_NOT_SO,
        )
    return server | {"name": arguments.name}, "The server is not running.", 0


def _shut_down(folder: Path) -> None:
    """Stop a server, unless it is in use."""
    users = supervisor.open_lock(folder / supervisor.USERS_LOCK)
    try:
        is_used = (
            not supervisor.try_lock(users, fcntl.LOCK_EX) or supervisor.count_clients(folder / supervisor.SOCKET) > 0
        )
    finally:
        # The supervisor checks for users again before it exits.
        os.close(users)
    if is_used:
        return
    supervisor.send_command(folder / supervisor.SOCKET, "SHUTDOWN NOSAVE")
    began = time.monotonic()
    while supervisor.is_ready(folder / supervisor.SOCKET) and time.monotonic() - began < SECONDS_TO_END:
        time.sleep(0.01)


ACTIONS: Final[Mapping[str, Callable[[argparse.Namespace], Said]]] = {
    "list": _list,
    "status": _status,
    "start": _start,
    "stop": _stop,
}
