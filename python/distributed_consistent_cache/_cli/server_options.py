"""`--server` and `--prefix`, which select a cache in the same way for every command."""

import argparse
from typing import Final

SERVERS_VARIABLE: Final = "DCCACHE_SERVERS"
PREFIX_VARIABLE: Final = "DCCACHE_PREFIX"

SERVER_HELP: Final = (
    "a server of the cache, such as redis://HOST:6379 or a running local://NAME; may be repeated (default: the list "
    f"of URLs in ${SERVERS_VARIABLE}, which keeps passwords out of the process list)"
)
PREFIX_HELP: Final = f"the cache's key prefix (default: ${PREFIX_VARIABLE}, or dcc:)"


def add_server(parser: argparse.ArgumentParser, text: str = SERVER_HELP) -> None:
    """Declare `--server`, whose URLs are stored in `servers`."""
    parser.add_argument("--server", action="append", dest="servers", metavar="URL", help=text)


def add_prefix(parser: argparse.ArgumentParser, text: str = PREFIX_HELP) -> None:
    """Declare `--prefix`."""
    parser.add_argument("--prefix", help=text)
