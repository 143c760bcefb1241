"""`dccache fleet step-back`: before a server stops, the other replicas take over its locks and counters.

A call that a stopping server decides has an unknown outcome, and an `incr` cannot be repeated.
"""

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from .._base.text import escape_text, wrapped
from .._core import CacheError, _Deployment, _ServerOps
from .absence import each_url
from .caches import CacheName, find_caches, id_of, members_of
from .readiness import Address
from .unused_caches import without_unused

# Every client follows within two seconds, and its earlier calls then end.
_HANDOVER_SECONDS: Final = 2.5
# A busy server can miss a timeout.
_TRIES: Final = 3


def run(arguments: argparse.Namespace, urls: list[str], prefix: str) -> bool:
    """Hand over in each cache, and wait for the clients. Returns whether all have."""
    urls = each_url(urls)
    position = Address.parse(arguments.url).position_in(urls)
    # It decides only for caches that it holds, so the others need no scan.
    scanned = urls if position is None else [urls[position]]
    selected = CacheName.selected(urls, prefix)
    names = without_unused(find_caches(scanned), selected, urls) if arguments.all else [selected]

    # Each cache would wait for a silent server in turn.
    with ThreadPoolExecutor() as threads:
        outcomes = threads.map(lambda name: _hand_over(name, urls, arguments.url), names)
        problems = [f"{name}: {problem}" for name, problem in zip(names, outcomes, strict=True) if problem]
    if names:
        time.sleep(_HANDOVER_SECONDS)

    text = (
        f"Stopping this server can fail calls of {'; '.join(problems)}"
        if problems
        else "The other replicas decide now."
    )
    print(json.dumps({"well": not problems, "problems": problems}) if arguments.json else wrapped(escape_text(text)))
    return not problems


def _hand_over(name: CacheName, urls: list[str], url: str) -> str:
    """Return what prevents the handover, or "" if it is made."""
    try:
        with name.observe(urls) as cache:
            server = id_of(name.urls([url])[0], members_of(cache))
            if server is None:
                return "no member has this URL"
            if not any(_ServerOps.step_back(cache, server) for _ in range(_TRIES)):
                return "it does not answer, or is in no fleet"

            quorum = _Deployment.parse(" ".join(urls)).write_quorum
            quorum = quorum or ("majority" if min(cache.replicas, len(members_of(cache))) > 2 else "one")
            needed = int(quorum) if quorum.isdecimal() else {"majority": cache.replicas // 2 + 1}.get(quorum, 1)
            left = _ServerOps.peek(cache)[0].servers_may_fail or 0
            return "" if left >= needed else "too few live replicas would be left"
    except CacheError as error:
        return str(error)
