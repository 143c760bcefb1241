"""`dccache fleet ACTION --all`: runs an action on every cache of the servers.

Ids are those of the selected cache, and are translated by address. That cache comes last, so a command that has stopped
halfway can be repeated.

Invariant: no member list is changed unless every cache can be opened.
"""

import argparse
import contextlib
import copy
import io
import json
from collections.abc import Callable
from typing import Any

from .._core import CacheError
from . import readiness
from .absence import explain_absence
from .caches import CacheName, find_caches, id_of, member_ids
from .readiness import Address, Readiness


def asker(urls: list[str], prefix: str) -> Callable[[Address | None], Readiness]:
    """Return the question of `fleet ready --all`. A wait scans only at its start, and before it answers "ready"."""
    names: list[CacheName] = []

    def judge(server: Address | None) -> Readiness:
        return readiness.combine(
            {name: readiness.check(name.urls(urls), name.prefix, name.address(server)) for name in names}
        )

    def ask(server: Address | None) -> Readiness:
        if not (answer := judge(server)).is_ready:
            return answer
        try:
            names[:] = find_caches(urls)
        except CacheError as error:
            return Readiness(False, str(error))
        return judge(server) if names else readiness.check(urls, prefix, server)

    return ask


def run(
    arguments: argparse.Namespace, urls: list[str], prefix: str, command: Callable[[argparse.Namespace], int]
) -> int:
    """Call the command for each cache, and return the worst exit code. A change stops at its first failure."""
    selected = CacheName.selected(urls, prefix)
    names = sorted(find_caches(urls), key=lambda name: name == selected) or [selected]
    is_change = arguments.action not in {"status", "check", "repair"}
    ids = {name: _open(name, urls) for name in names} if is_change else {}
    plan = {name: _translate(arguments, name, ids.get(name, {}), ids.get(selected, {})) for name in names}

    codes = []
    results: list[dict[str, Any]] = []
    for name, its_arguments in plan.items():
        if its_arguments is None:
            continue

        its_arguments.servers = name.urls(urls)
        if arguments.json:
            with contextlib.redirect_stdout(io.StringIO()) as output:
                codes.append(command(its_arguments))
            results.append(name._asdict() | json.loads(output.getvalue()))
        else:
            print(f"== The cache {name}", flush=True)
            codes.append(command(its_arguments))
            print()

        if is_change and _is_failure(codes[-1]):
            break

    if arguments.json:
        print(json.dumps({"well": not any(codes), "caches": results}))
    return max(codes, key=lambda code: (_is_failure(code), code))


def _is_failure(code: int) -> bool:
    return code in {1, 2}


def _open(name: CacheName, urls: list[str]) -> dict[str, int]:
    try:
        with name.observe(urls) as cache:
            return member_ids(cache)
    except CacheError as error:
        reason = explain_absence(error, name.urls(urls), name.prefix).message
        raise CacheError(f"nothing was changed, because {name} cannot be opened: {reason}") from None


def _translate(
    arguments: argparse.Namespace, name: CacheName, ids: dict[str, int], selected_ids: dict[str, int]
) -> argparse.Namespace | None:
    """Return the arguments for one cache, or None if it lacks the servers that they are about."""
    addresses = {number: address for address, number in selected_ids.items()}

    def its_id(number: int) -> int | None:
        if number not in addresses:
            raise ValueError(
                f"the cache of --prefix has no server {number}; nothing was changed. See `dccache fleet status`"
            )
        return id_of(name.urls([addresses[number]])[0], ids)

    translated = copy.copy(arguments)
    translated.prefix = name.prefix
    if arguments.action == "add":
        translated.url = " ".join(name.urls([arguments.url]))
    elif arguments.action == "remove":
        translated.server = its_id(arguments.server)
        return None if translated.server is None else translated
    elif arguments.action == "zones" and arguments.labels:
        translated.labels = [(own, zone) for number, zone in arguments.labels if (own := its_id(number)) is not None]
        return translated if translated.labels else None
    return translated
