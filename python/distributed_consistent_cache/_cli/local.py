"""The `local` command: manages the servers that `Cache.local` starts for this user on this host.

    list     the running servers
    status   the state of one cache, and of each of its nodes
    start    keep the servers running even without users, and set their number and memory limit
    stop     undo `start`, and stop the server if it has no users

Invariant: a server that is in use is never stopped.
"""

import argparse
import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

from .. import Cache, CacheError
from .._base.options import local_name
from .._base.text import duration, escape_strings, escape_text, print_error, quoted, size, tables, wrapped
from .._core import _label

if sys.platform != "win32":
    from .. import _local
    from .._local import control, folders, health, layout, supervisor

# The result of an action: as JSON, as text, and its exit code.
Said: TypeAlias = tuple[dict[str, Any], str, int]

HELP: Final = "manage the servers of local:// caches on this host"

EXIT_FAILED: Final = 1
EXIT_NOT_SO: Final = 3

# How long `stop` waits for users that are just closing.
SECONDS_TO_END: Final = 0.25
# How long `status` waits for the supervisor and for the watchdog, which may be starting on a busy host.
SECONDS_TO_ANSWER: Final = 15.0
# The wait if the cache is unhealthy anyway.
SECONDS_TO_ANSWER_MIN: Final = 1.0

# JSON has the states' own names. The table uses the terms of `dccache fleet status`.
_STATE_LABELS: Final = {"down": "down", "failed": "down (fail_node)", "cut off": "unreachable"}

FAILED_ON_PURPOSE: Final = "After fail_node, a node stays down until a client calls recover_node, or the cache stops."
CRASHED: Final = "The supervisor restarts a server that has crashed. If it stays down, read {log}"
NOT_IN_SYNC: Final = "Not all replicas are in sync. Wait for exit code 0 before you stop another server."
NOT_REPAIRED: Final = "Not all replicas are in sync. Run `dccache fleet repair --server local://NAME`."
NOT_SUPERVISED: Final = "Crashed servers may stay down or empty, because {failure}"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's actions and their options."""
    actions = parser.add_subparsers(dest="action", metavar="action", required=True)
    for action, description in (
        ("list", "list the running servers"),
        ("status", "show the state of a server"),
        ("start", "start a server, or a fleet of them, and keep it running until `stop`, even while it is unused"),
        ("stop", "stop an unused server; one that is in use stops after its last user"),
    ):
        subparser = actions.add_parser(action, help=description, description=description)
        if action != "list":
            subparser.add_argument("location", metavar="NAME", help="the cache's name, or local://NAME")
        if action == "start":
            subparser.add_argument(
                "--memory", metavar="SIZE", help="each server's limit, such as 1GiB (default: unchanged, or 256MiB)"
            )
            subparser.add_argument(
                "--nodes", type=int, metavar="N", help="servers, 1 to 100 (default: those running, or 1)"
            )
            subparser.add_argument(
                "--replicas", type=int, metavar="R", help="replicas of each entry, with --nodes (default: 2)"
            )
        subparser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
        subparser.set_defaults(parser=subparser)

    parser.epilog = (
        "Exit code: 0 on success, 3 if `status` finds a server down, unsupervised or not in sync, or `stop` finds it "
        "in use, 1 on failure, 2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the action and print its result."""
    parser: argparse.ArgumentParser = arguments.parser
    if arguments.action != "start":
        # Server problems are part of the output, so do not log them too.
        logging.getLogger("distributed_consistent_cache").addHandler(logging.NullHandler())

    try:
        if sys.platform == "win32":
            raise CacheError(
                "local:// is not available on Windows: run a server, and use its redis:// URL and `dccache fleet`"
            )
        if arguments.action != "list":
            arguments.name = local_name(arguments.location)
        result, text, code = ACTIONS[arguments.action](arguments)
    except (TypeError, ValueError) as error:
        parser.error(str(error))
    except CacheError as error:
        print_error(error, as_json=arguments.json)
        return EXIT_FAILED

    print(json.dumps(result) if arguments.json else text)
    return code


def look(folder: Path) -> dict[str, Any]:
    """Return the status of a folder's cache as plain types. Times are seconds, and sizes are bytes on all servers."""
    settings = folders.settings(folder)
    running = layout.running(folder)
    result = {"name": str(settings.get("name", "")), "runs": False, "stays": settings.get("stays") is True}
    if running is None:
        return result

    nodes = folders.nodes_of(folder, running.nodes)
    infos = [_info(node.socket) for node in nodes]
    live_infos = [info for info in infos if info]
    if not live_infos and not control.is_running(folder):
        return result

    return result | {
        "runs": True,
        "url": ",".join(node.url for node in nodes),
        "version": _version(live_infos[0]) if live_infos else "",
        "seconds": max((int(info["uptime_in_seconds"]) for info in live_infos), default=0),
        "caches": max(control.count_clients(node.socket) for node in nodes),
        "bytes_used": sum(int(info["used_memory"]) for info in live_infos),
        "bytes_max": sum(int(info["maxmemory"]) for info in live_infos),
        "evicted": sum(int(info["evicted_keys"]) for info in live_infos),
        "replicas": running.replicas,
        "nodes": list(map(_node_status, nodes, infos)),
    }


def _with_health(cache: dict[str, Any]) -> dict[str, Any]:
    """Add `well` and `supervision_failure` to the result of `look`, and to each node its `sync` state.

    This scans the servers for prefixes.
    """
    if not cache["runs"]:
        return cache | {"well": False}

    states = health.worst_states([node["url"] for node in cache["nodes"]])
    nodes = [node | {"sync": states[node["url"]] if node["state"] == "up" else "down"} for node in cache["nodes"]]

    folder = Path(nodes[0]["url"].removeprefix("unix://")).parent
    is_in_sync = all(node["sync"] == "live" for node in nodes)
    failure = health.supervision_failure(folder, SECONDS_TO_ANSWER if is_in_sync else SECONDS_TO_ANSWER_MIN)
    is_well = is_in_sync and failure is None
    return cache | {"nodes": nodes, "well": is_well, "supervision_failure": failure}


def _info(socket: Path) -> dict[str, str]:
    lines = (control.send_command(socket, "INFO") or "").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def _version(info: dict[str, str]) -> str:
    return f"{info.get('server_name', 'redis')} {info.get('valkey_version') or info.get('redis_version')}"


def _node_status(node: "folders.NodeFiles", info: dict[str, str]) -> dict[str, Any]:
    if info:
        return {"id": node.number, "state": "up", "pid": int(info["process_id"]), "url": node.url}

    states = {folders.KILLED: "failed", folders.CUT_OFF: "cut off"}
    return {"id": node.number, "state": states.get(node.fault() or "", "down"), "pid": None, "url": node.url}


def _running_caches() -> list[dict[str, Any]]:
    paths = sorted(_local.home().glob(f"*/{folders.SETTINGS}"))
    return [cache for cache in (look(path.parent) for path in paths) if cache["runs"]]


def _list(_: argparse.Namespace) -> Said:
    servers = list(map(_with_health, _running_caches()))
    return {"servers": servers}, list_text(escape_strings(servers)), 0


def list_text(servers: list[dict[str, Any]]) -> str:
    """Format a table of the running servers."""
    if not servers:
        return "No local:// server is running for this user."

    headers = ["name", "clients", "used", "limit", "evicted", "uptime", "kept running", "nodes"]
    rows = [
        [
            server["name"],
            f"{server['caches']:,}",
            size(server["bytes_used"]),
            size(server["bytes_max"]),
            f"{server['evicted']:,}",
            duration(server["seconds"]),
            "yes" if server["stays"] else "no",
            _live_nodes(server),
        ]
        for server in servers
    ]
    return tables(headers, rows)


def _live_nodes(cache: dict[str, Any]) -> str:
    states = [node["sync"] for node in cache["nodes"]]
    return f"{states.count('live')}/{len(states)}"


def _not_running(name: str) -> str:
    """Say whether a cache has stopped, or the name is unknown."""
    if (_local.folder_of(name) / folders.SETTINGS).exists():
        return wrapped(f"The local cache {quoted(name)} is not running.")

    names = ", ".join(quoted(cache["name"]) for cache in _running_caches())
    return wrapped(f"There is no local cache named {quoted(name)}." + (f" Running: {names}." if names else ""))


def _status(arguments: argparse.Namespace) -> Said:
    folder = _local.folder_of(arguments.name)
    server = _with_health(look(folder))
    if not server["runs"]:
        return server | {"name": arguments.name}, _not_running(arguments.name), EXIT_NOT_SO

    advice = map(wrapped, _advice(server, folder))
    text = "\n\n".join([_status_text(escape_strings(server)), *advice])
    return server, text, 0 if server["well"] else EXIT_NOT_SO


def _advice(cache: dict[str, Any], folder: Path) -> Iterator[str]:
    """Yield what to do about the nodes that are down, unsupervised or not in sync."""
    if failure := cache["supervision_failure"]:
        yield NOT_SUPERVISED.format(failure=escape_text(failure))

    nodes = cache["nodes"]
    states = {node["state"] for node in nodes}
    if states & {"failed", "cut off"}:
        yield FAILED_ON_PURPOSE
    if "down" in states and not failure:
        yield CRASHED.format(log=escape_text(str(folder / folders.LOG)))

    if any(node["state"] == "up" and node["sync"] != "live" for node in nodes):
        yield NOT_REPAIRED if failure else NOT_IN_SYNC


def _status_text(cache: dict[str, Any]) -> str:
    lines = [list_text([cache]), "", cache["version"]]
    if [node["state"] for node in cache["nodes"]] == ["up"]:
        return "\n".join([*lines, cache["url"]])

    rows = [
        [str(node["id"]), _STATE_LABELS.get(node["state"]) or _label(node["sync"]), str(node["pid"] or "-")]
        for node in cache["nodes"]
    ]
    nodes = tables(["node", "state", "pid"], rows, left=2)
    return "\n".join([*lines, f"replicas: {cache['replicas']}", *cache["url"].split(","), "", nodes])


def _start(arguments: argparse.Namespace) -> Said:
    with Cache.local(arguments.location, arguments.memory, nodes=arguments.nodes, replicas=arguments.replicas):
        folder = _local.folder_of(arguments.name)
        with layout.change_lock(folder):
            _local.update_settings(folder, stays=True)

        # A failed node stays down, which is no failure of this command.
        status, text, code = _status(arguments)
        return status, text, 0 if status["runs"] else code


def _stop(arguments: argparse.Namespace) -> Said:
    folder = _local.folder_of(arguments.name)
    was_running = layout.running(folder) is not None
    if (folder / folders.SETTINGS).exists():
        with layout.change_lock(folder):
            _local.update_settings(folder, stays=False)
            _local.stop(folder, SECONDS_TO_END)

    server = look(folder)
    if server["runs"]:
        text = (
            f"Not stopped yet: the local cache {quoted(arguments.name)} is in use. "
            f"It stops {supervisor.IDLE_SECONDS:g} seconds after its last client closes."
        )
        return server, wrapped(text), EXIT_NOT_SO

    # Exit code 0 also if nothing ran, so that a script can stop a cache without asking first.
    text = (
        wrapped(f"Stopped the local cache {quoted(arguments.name)}.") if was_running else _not_running(arguments.name)
    )
    return server | {"name": arguments.name, "stopped": was_running}, text, 0


ACTIONS: Final[Mapping[str, Callable[[argparse.Namespace], Said]]] = {
    "list": _list,
    "status": _status,
    "start": _start,
    "stop": _stop,
}
