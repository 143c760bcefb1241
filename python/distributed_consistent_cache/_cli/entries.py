"""The commands `get`, `put`, `remove` and `clear`: one call on a cache's servers, from a shell.

Invariant: `get` runs a pickle only if it is signed with the given key, comes from `local://`, or `--unsigned` is given.
Otherwise it reads only plain data, as with `decode="plain"`.
"""

import argparse
import ast
import json
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from .. import Cache, CacheError, NoLiveNodeError, SerializationError, _core
from .._base.options import is_local_url
from .._base.text import escape_text, pluralize, print_error, quoted, wrapped
from .absence import is_no_such_cache
from .caches import review_coverage
from .fleet import EXIT_FAILED, server_urls, start_server_command
from .server_options import PREFIX_VARIABLE, add_prefix, add_server
from .signing import KEY_VARIABLE, signing_conflict

EXIT_NO_EFFECT: Final = 3

# A single call has no later one that would find a slow server again.
TIMEOUT_SECONDS: Final = 2.0

# The reasons for a miss that leave open whether the key has a value.
_DOUBTS: Final = {
    "server_down": "the key's replicas are unreachable",
    "cold": "the key's reachable replicas need a resync",
    "behind": "the key's reachable replicas are lagging",
}


class Outcome(NamedTuple):
    """The result of a call."""

    succeeded: bool
    fields: dict[str, Any]
    text: str


@dataclass
class EntryCommand:
    """A command that makes one call."""

    HELP: str
    add_own_arguments: Callable[[argparse.ArgumentParser], None]
    call: Callable[[Cache[Any], argparse.Namespace], Outcome]
    # When the exit code is 3.
    no_effect: str
    # Whether it starts a new cache on servers that have none with the prefix.
    creates_cache: bool = False
    takes_key: bool = True

    def add_arguments(self, parser: argparse.ArgumentParser, /) -> None:
        """Declare the command's options."""
        if self.takes_key:
            parser.add_argument("key", metavar="KEY", help="the key")
        self.add_own_arguments(parser)
        add_server(parser)
        add_prefix(parser)
        parser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")

        parser.set_defaults(parser=parser)
        parser.epilog = (
            f"If the cache signs its values, put its key in ${KEY_VARIABLE}. Exit code: 0 on success, 3 if "
            f"{self.no_effect}, 1 on failure, 2 for wrong usage, 130 if interrupted."
        )

    def run(self, arguments: argparse.Namespace, /) -> int:
        """Make the call and print its result."""
        parser: argparse.ArgumentParser = arguments.parser
        try:
            getattr(arguments, "key", "").encode()
        except UnicodeEncodeError:
            parser.error("KEY is not valid Unicode")

        try:
            with _open(arguments, creates_cache=self.creates_cache) as cache:
                outcome = self.call(cache, arguments)
        except CacheError as error:
            print_error(error, as_json=arguments.json)
            return EXIT_FAILED
        except (ValueError, OverflowError) as error:
            parser.error(str(error))

        print(json.dumps(outcome.fields) if arguments.json else escape_text(outcome.text))
        return 0 if outcome.succeeded else EXIT_NO_EFFECT


def _prefix(arguments: argparse.Namespace) -> str:
    return os.environ.get(PREFIX_VARIABLE, "dcc:") if arguments.prefix is None else str(arguments.prefix)


def _open(arguments: argparse.Namespace, *, creates_cache: bool) -> Cache[Any]:
    locations = start_server_command(arguments)
    urls = server_urls(locations)
    prefix = _prefix(arguments)
    if not creates_cache:
        # This fails if the cache does not exist.
        _core.look_at_servers(urls, prefix=prefix).close()
        review_coverage(urls, prefix)

    signing_key = os.environ.get(KEY_VARIABLE) or None
    is_local = len(locations) == 1 and is_local_url(locations[0])
    is_unsigned = getattr(arguments, "unsigned", False)
    may_unpickle = (is_local or is_unsigned or signing_key is not None) and not getattr(arguments, "plain", True)

    options: dict[str, Any] = {
        "prefix": prefix,
        "decode": "pickle" if may_unpickle else "plain",
        "signing_key": signing_key,
        "unsigned": is_unsigned,
        "timeout": TIMEOUT_SECONDS,
        "near": None,
        "report_interval": None,
    }
    if is_local:
        # A local cache knows the nodes and replicas for a new prefix.
        return Cache.from_url(locations[0], **options)

    is_new = creates_cache and not _has_cache(urls, prefix)
    cache = Cache.connect(urls, **options)
    if is_new:
        # The servers of a larger fleet may have restarted empty.
        _core._ServerOps.mark_provisional(cache)
        if not arguments.json:
            where = pluralize(len(cache.servers()), "server")
            print(wrapped(f"Started a new cache with the prefix {quoted(prefix)} on {where}."), file=sys.stderr)
    return cache


def _has_cache(urls: list[str], prefix: str) -> bool:
    try:
        _core.look_at_servers(urls, prefix=prefix).close()
    except NoLiveNodeError as error:
        # The caller reports a server that does not answer, after its longer timeout.
        return not is_no_such_cache(error)
    return True


def _add_get_arguments(parser: argparse.ArgumentParser) -> None:
    trust = parser.add_mutually_exclusive_group()
    trust.add_argument(
        "--plain",
        action="store_true",
        help="read only built-in types, which runs no code (the default, except for local:// or with a signing key)",
    )
    trust.add_argument(
        "--unsigned",
        action="store_true",
        help="unpickle unsigned values: anyone who can write to the servers can then run code in this process",
    )


def _get(cache: Cache[Any], arguments: argparse.Namespace) -> Outcome:
    try:
        value, timestamp = cache.get(arguments.key)
    except SerializationError as error:
        advice = (
            f"For a signed value, set {KEY_VARIABLE}. For other objects from servers that you trust, pass --unsigned"
        )
        raise SerializationError(f"{error}. {advice}") from error

    is_hit = timestamp >= 0
    misses = {} if is_hit else cache._quick_stats().misses_by_reason
    for reason, doubt in _DOUBTS.items():
        if misses.get(reason):
            raise CacheError(f"{doubt}, so its value is unknown. See dccache fleet status")

    shown = _shown(value)
    fields = {"hit": is_hit, "value": _as_json(value), "repr": shown, "timestamp": timestamp}
    return Outcome(is_hit, fields, f"({shown}, {timestamp})")


def _shown(value: Any) -> str:
    try:
        return repr(value)
    except Exception:  # noqa: BLE001 - such as an int with too many digits, or a class's own code
        return f"<{type(value).__name__}>"


def _as_json(value: Any) -> Any:
    """Return the value if JSON can hold it, and otherwise None."""
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError, RecursionError):
        return None
    return value


def _add_timestamp_argument(parser: argparse.ArgumentParser, default: str) -> None:
    text = f"0 to 2**63-1 in any unit; higher is newer (default: {default})"
    parser.add_argument("--timestamp", type=int, metavar="N", help=text)


def _add_put_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("value", metavar="VALUE", help="the value, stored as a str")
    _add_timestamp_argument(parser, "the cache's clock, in microseconds since 1970")
    parser.add_argument("--ttl", type=float, metavar="SECONDS", help="when the value expires (default: never)")
    parser.add_argument("--literal", action="store_true", help="read VALUE as a Python literal, such as 42 or [1, 2]")
    parser.add_argument("--force", action="store_true", help="store it even if other values are signed differently")


def _put(cache: Cache[Any], arguments: argparse.Namespace) -> Outcome:
    value = _literal(arguments.value) if arguments.literal else arguments.value
    if not arguments.force and (conflict := signing_conflict(cache, arguments.key)):
        raise CacheError(
            f"{conflict.problem}, so the application could not read this one; nothing was stored. "
            f"{conflict.advice}, or pass --force"
        )

    is_stored = cache.put(arguments.key, value, arguments.timestamp, ttl=arguments.ttl)

    text = "Stored." if is_stored else "Not stored: a newer write of the key is known."
    return Outcome(is_stored, {"stored": is_stored}, text)


def _literal(text: str) -> Any:
    try:
        return ast.literal_eval(text)
    except (SyntaxError, ValueError, TypeError, MemoryError, RecursionError):
        raise ValueError("VALUE is not a Python literal; nothing was stored. For text, omit --literal") from None


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    _add_timestamp_argument(parser, "remove whatever the key holds")


def _remove(cache: Cache[Any], arguments: argparse.Namespace) -> Outcome:
    # Afterwards, a stand-in's tombstone would answer for the replicas.
    doubt = _doubt_about(cache, arguments.key)
    is_removed = cache.remove(arguments.key, arguments.timestamp)
    if not is_removed and doubt:
        raise CacheError(
            f"{doubt}, so it is unknown whether it had a value. The remove is recorded on the servers that answered, "
            "and applies unless the value is newer. Check with dccache get when the replicas are back"
        )

    text = "Removed." if is_removed else "Not removed: the key has no value, or a newer one."
    return Outcome(is_removed, {"removed": is_removed}, text)


def _doubt_about(cache: Cache[Any], key: str) -> str | None:
    """Return why no replica can say what the key holds, or None if one can."""
    reason = cache.explain(key).reason
    return _DOUBTS.get(reason or "") if cache.owners(key) else _DOUBTS["server_down"]


def _add_clear_arguments(parser: argparse.ArgumentParser) -> None:
    text = "invalidate only the results with this tag; may be repeated"
    parser.add_argument("--tag", action="append", dest="tags", default=[], metavar="TAG", help=text)
    parser.add_argument("--yes", "-y", action="store_true", help="do not ask")


def _clear(cache: Cache[Any], arguments: argparse.Namespace) -> Outcome:
    tags: list[str] = arguments.tags
    entries = f"the results with the tag {' or '.join(map(quoted, tags))}" if tags else "all entries"
    servers = _core.mask_urls(", ".join(start_server_command(arguments)))
    subject = f"{entries} under the prefix {quoted(_prefix(arguments))} on {servers}"
    warning = "" if tags else ", including sessions, counters and locks"

    if not arguments.yes and not _is_confirmed(f"Clear {subject}{warning}?"):
        return Outcome(
            False, {"cleared": False, "tags": tags}, "Not cleared. To clear without being asked, pass --yes."
        )

    try:
        if tags:
            cache.clear_tags(tags)
        else:
            cache.clear()
    except CacheError as error:
        raise CacheError(f"{error}. The command does not retry: run it again when the servers are back") from error
    return Outcome(True, {"cleared": True, "tags": tags}, f"Cleared {subject}.")


def _is_confirmed(question: str) -> bool:
    # Standard output is for the result.
    print(f"{escape_text(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}


GET: Final = EntryCommand("print a key's value and timestamp", _add_get_arguments, _get, "the key has no value")
PUT: Final = EntryCommand(
    "store a value, unless a newer write is known", _add_put_arguments, _put, "a newer one is known", creates_cache=True
)
REMOVE: Final = EntryCommand(
    "remove a key, unless its value is newer", _add_remove_arguments, _remove, "no value was removed"
)
CLEAR: Final = EntryCommand(
    "clear a cache or a tag, after asking", _add_clear_arguments, _clear, "the answer is not yes", takes_key=False
)
