"""Runs an action of `dccache fleet` on every cache of the servers.

Ids are those of the selected cache, and are translated by address. That cache comes last, so a command that has stopped
halfway can be repeated.

Invariant: no member list is changed unless every cache that is in use can be opened.
"""

import argparse
import contextlib
import copy
import io
import json
import sys
from collections.abc import Callable
from typing import Any

from .._core import CacheError, ServerStatus
from . import readiness
from .absence import each_url, explain_absence
from .caches import CacheName, as_entry_points, find_caches, id_of, members_of, with_all_members
from .readiness import Address, Readiness
from .unused_caches import is_denied, without_unused


def asker(urls: list[str], prefix: str, *, names_only_cache: bool = True) -> Callable[[Address | None], Readiness]:
    """Return the question of `fleet ready --all`. A wait scans only at its start, and before it answers "ready"."""
    names: list[CacheName] = []
    selected = CacheName.selected(urls, prefix)
    scanned = urls

    def judge(server: Address | None) -> Readiness:
        answers = {name: readiness.check(name.urls(scanned), name.prefix, name.address(server)) for name in names}
        if not names_only_cache and names == [selected]:
            return answers[selected]
        return readiness.combine(answers)

    def ask(server: Address | None) -> Readiness:
        nonlocal scanned
        if not (answer := judge(server)).is_ready:
            return answer
        try:
            scanned = with_all_members(urls, prefix)
            names[:] = without_unused(find_caches(scanned), selected, scanned)
        except CacheError as error:
            return Readiness(False, str(error))
        return judge(server) if names else readiness.check(urls, prefix, server, is_only_cache=True)

    return ask


def run(
    arguments: argparse.Namespace, urls: list[str], prefix: str, command: Callable[[argparse.Namespace], int]
) -> int:
    """Call the command for each cache, and return the worst exit code. A change stops at its first failure."""
    selected = CacheName.selected(urls, prefix)
    leaver = _leaver(selected, urls, arguments.server) if arguments.action == "remove" else None
    urls = with_all_members(urls, prefix)
    found = find_caches(urls)
    names = sorted(without_unused(found, selected, urls), key=lambda name: name == selected) or [selected]
    if leaver is not None and not arguments.force:
        _check_no_entries(leaver, [name for name in found if name not in names], urls)
    if names == [selected] and not arguments.has_typed_all:
        return command(arguments)

    is_change = arguments.action not in {"status", "check", "repair"}
    members = {name: _open(name, urls) for name in names} if is_change else {}
    plan = {name: _translate(arguments, name, members.get(name, []), members.get(selected, [])) for name in names}

    codes = []
    results: list[dict[str, Any]] = []
    for name, its_arguments in plan.items():
        if its_arguments is None:
            continue

        its_arguments.servers = name.urls(urls)
        its_arguments.has_more_caches = name != names[-1]
        try:
            codes.append(_run_one(name, its_arguments, command, results))
        except KeyboardInterrupt:
            if is_change and its_arguments.has_more_caches:
                print("Not every cache is changed yet. Run the same command again.", file=sys.stderr)
            raise

        if is_change and _is_failure(codes[-1]):
            break

    if arguments.json:
        print(json.dumps({"well": not any(codes), "caches": results}))
    return max(codes, key=lambda code: (_is_failure(code), code))


def _run_one(
    name: CacheName,
    arguments: argparse.Namespace,
    command: Callable[[argparse.Namespace], int],
    results: list[dict[str, Any]],
) -> int:
    """Print the command's result under a heading, or with --json add it to `results`."""
    if arguments.json:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            code = command(arguments)
        results.append(name._asdict() | json.loads(output.getvalue()))
    else:
        print(f"== The cache {name}", flush=True)
        code = command(arguments)
        print()
    return code


def _is_failure(code: int) -> bool:
    return code in {1, 2}


def _leaver(selected: CacheName, urls: list[str], server: int) -> ServerStatus | None:
    """Return the member with this id. Raises CacheError if the cache cannot be opened."""
    with selected.observe(urls) as cache:
        return next((member for member in members_of(cache) if member.id == server), None)


def _check_no_entries(leaver: ServerStatus, left_out: list[CacheName], urls: list[str]) -> None:
    """Raise CacheError if a server that is to be removed may hold entries of a cache that would not move."""
    own_urls = [url for url in each_url(urls) if id_of(url, [leaver]) is not None]
    for name in left_out if own_urls else ():
        try:
            with name.observe(as_entry_points(own_urls[:1])) as cache:
                # A fleet with several databases moves under its other name.
                is_at_risk = len(members_of(cache)) == 1 and next(iter(cache), None) is not None
        except CacheError as error:
            is_at_risk = is_denied(error)
        if is_at_risk:
            raise CacheError(f"nothing was changed, because {name} may lose entries. Pass --force to give them up")


def _open(name: CacheName, urls: list[str]) -> list[ServerStatus]:
    try:
        with name.observe(urls) as cache:
            return members_of(cache)
    except CacheError as error:
        reason = explain_absence(error, name.urls(urls), name.prefix).message
        raise CacheError(f"nothing was changed, because {name} cannot be opened: {reason}") from None


def _translate(
    arguments: argparse.Namespace, name: CacheName, members: list[ServerStatus], selected_members: list[ServerStatus]
) -> argparse.Namespace | None:
    """Return the arguments for one cache, or None if it lacks the servers that they are about."""
    addresses = {member.id: member.url for member in selected_members}

    def its_id(number: int) -> int | None:
        if number not in addresses:
            raise ValueError(
                f"the cache of --prefix has no server {number}; nothing was changed. See `dccache fleet status`"
            )
        return id_of(name.urls([addresses[number]])[0], members)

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
