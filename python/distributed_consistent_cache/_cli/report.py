"""The `report` command: explains the hit rate of a cache on servers, across all its processes."""

import argparse
import functools
import json
import os
import shlex
import time
from typing import Final

from .. import CacheError, _core
from .._base.text import escape_text, print_error
from .._report.command import add_output_arguments, show
from .caches import review_coverage
from .fleet import EXIT_FAILED, server_urls, start_server_command
from .server_options import PREFIX_VARIABLE, add_prefix, add_server

HELP: Final = "explain the hit rate of a cache on servers, across all its processes"

# A full server may have evicted the keys that identify a cache. Its clients store them again within this time.
_SEARCH_SECONDS: Final = 2.5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    add_server(parser)
    add_prefix(
        parser,
        f"the cache's key prefix (default: ${PREFIX_VARIABLE}). Without one, the servers are scanned for caches: "
        "a single one is reported, and several are listed",
    )
    add_output_arguments(parser)
    parser.set_defaults(parser=parser)
    parser.epilog = (
        "Changes nothing. Exit code: 0 also if there are findings, 1 if no server answers or there is no such cache, "
        "2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Print or serve the report, or list the caches."""
    parser: argparse.ArgumentParser = arguments.parser
    urls = start_server_command(arguments)
    prefix = arguments.prefix if arguments.prefix is not None else os.environ.get(PREFIX_VARIABLE)

    try:
        urls = server_urls(urls)
        listed = {"caches": _find_caches(urls)} if prefix is None else {}
        if listed and len(listed["caches"]) != 1:
            return _list(arguments, listed["caches"])

        prefix = listed["caches"][0] if prefix is None else prefix
        review_coverage(urls, prefix)
        with _core.look_at_servers(urls, prefix=prefix) as cache:
            show(cache, vars(arguments), functools.partial(print, flush=True), **listed)
    except ValueError as error:
        parser.error(str(error))
    except CacheError as error:
        print_error(error, as_json=arguments.json)
        return EXIT_FAILED
    return 0


def _find_caches(urls: list[str]) -> list[str]:
    deadline = time.monotonic() + _SEARCH_SECONDS
    while not (prefixes := _core.list_caches(urls)) and time.monotonic() < deadline:
        time.sleep(_SEARCH_SECONDS / 8)
    return prefixes


def _list(arguments: argparse.Namespace, prefixes: list[str]) -> int:
    if arguments.json:
        print(json.dumps({"caches": prefixes}))
    elif prefixes:
        print(f"Found {len(prefixes)} caches. Choose one:")
        print("\n".join(f"  --prefix {shlex.quote(escape_text(prefix))}" for prefix in prefixes))
    else:
        print("Found no cache. Check the URL and its database number, or pass --prefix.")
    return 0 if prefixes and not arguments.serve else EXIT_FAILED
