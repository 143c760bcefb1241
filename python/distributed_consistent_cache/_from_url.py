"""`Cache.from_url`: chooses between `Cache`, `Cache.local` and `Cache.connect` by the scheme of a URL.

It knows the options of all three, so it also words their errors for an unknown option.
"""

from __future__ import annotations

import inspect
import logging
import operator
import re
from typing import TYPE_CHECKING, Any, Final, Unpack
from urllib.parse import parse_qsl, quote

from ._base.hints import suggestion
from ._base.options import check_encoding, is_local_url, local_name, parse_options, trim
from ._base.text import quoted, type_name
from ._compute.bypass import bypass_always
from ._core import Cache

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from ._base.option_types import CacheOptions

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# The options that the query of a URL may set. `Cache.connect` parses the URLs of servers itself.
_MEMORY_QUERY: Final = ("node_capacity", "node_entries", "nodes", "replicas", "default_ttl", "compression")
_LOCAL_QUERY: Final = ("memory", "near", "prefix", "timeout", *_MEMORY_QUERY)

# What other caches call our options and schemes.
_SYNONYMS: Final = {
    **dict.fromkeys(("ttl", "expire", "expiration_time", "default_timeout", "time_to_live"), "default_ttl"),
    **dict.fromkeys(("maxsize", "max_entries"), "node_entries"),
    **dict.fromkeys(("size", "size_limit"), "node_capacity"),
    **dict.fromkeys(("mem", "locmem"), "memory"),
    **dict.fromkeys(("key_prefix", "namespace"), "prefix"),
    **dict.fromkeys(("secret", "secret_key"), "signing_key"),
    "replication_factor": "replicas",
    "shards": "nodes",
    "socket_timeout": "timeout",
}
# Other caches disagree on whether these count entries or bytes.
_SIZE_OPTIONS: Final = (
    *("capacity", "max_capacity", "size", "maxsize", "max_size", "size_limit"),
    *("max_entries", "max_bytes", "maxmemory", "max_memory", "threshold"),
)
_ADDRESS_OPTIONS: Final = ("url", "location", "endpoint", "host", "port", "db", "username", "password")
_SCHEMES: Final = (
    *("memory", "local", "unix", "redis", "rediss", "valkey", "valkeys"),
    *(f"{server}+{kind}" for server in ("redis", "valkey") for kind in ("socket", "unix")),
    *(f"{server}+sentinel" for server in ("redis", "rediss", "valkey", "valkeys")),
)

NODES_MAX: Final = 100

# In the query of any URL, which may be one of a list.
_BYPASS: Final = re.compile(r"(?P<before>[?&])bypass=(?P<value>\w*)(?:(?P<more>&)|(?=[,;\s]|$))", re.IGNORECASE)


def from_url(url: str, **options: Unpack[CacheOptions]) -> Cache[Any]:
    """Open the cache that a URL names, so that one setting chooses it.

        memory://                      in this process: one node of 64 MiB
        memory://?node_capacity=1GiB   also node_entries, nodes and replicas
        local://name?memory=1GiB       `local`; also near, prefix, timeout
        local://name?nodes=5           five servers; also replicas
        redis://host:6379/0            any URL or list of URLs of `connect`

    memory:// and local:// also take default_ttl and compression, and their
    query overrides the options.

    options: keyword arguments of `Cache`, `local` or `connect`. Those that
    apply only to another kind of URL are ignored. local:// takes nodes only
    from its query, and then also uses replicas and node_capacity. Servers
    refuse node_entries. If memory or node_capacity is ignored, a warning
    is logged.

    bypass=True, as an option or in any query, puts all callers of this
    cache in a `bypass` block.

    Raises TypeError or ValueError for a bad URL or an unknown option, and
    otherwise as the call that it makes.

    >>> with Cache.from_url("memory://", default_ttl=60) as opened:
    ...     opened.set("answer", 42)
    True
    """
    if not isinstance(url, str):
        raise TypeError(f'url must be a str, such as "memory://", not {type_name(url)}; no cache was opened')

    parsed = parse_options(options)
    for match in _BYPASS.finditer(url):
        parsed |= parse_options({"bypass": match["value"]})
    bypass = parsed.pop("bypass", None)
    if bypass is not None and not isinstance(bypass, bool):
        raise TypeError(f"bypass must be True or False, not {type_name(bypass)}; no cache was opened")

    cache = _open(_BYPASS.sub(lambda match: match["before"] if match["more"] else "", url), parsed)
    if bypass:
        bypass_always(cache)
    return cache


def unknown_option_error(call: str, unknown: Iterable[str]) -> TypeError:
    """Return the error for keyword arguments that "Cache" or "Cache.connect" does not take. Native code raises it."""
    name = next(iter(unknown))
    known = _in_process_options() if call == "Cache" else _server_options()
    advice = _option_advice(name, known) or f"help({call}) lists its arguments"
    return TypeError(f"{call}() got an unexpected keyword argument {quoted(name)}; no cache was opened. {advice}")


def _in_process_options() -> set[str]:
    return set(inspect.signature(Cache).parameters)


def _server_options() -> set[str]:
    return set(inspect.signature(Cache.connect).parameters) - {"urls"}


def _option_advice(name: str, known: Collection[str]) -> str:
    """Return what to pass in place of an option that is not among the `known` ones, or "" if that is unclear."""
    name = name.lower()
    meant = _SYNONYMS.get(name, name)

    if name in _ADDRESS_OPTIONS:
        return 'Put the address and the login in a URL, as in Cache.from_url("redis://user:password@host:6379/0")'
    if name in {*_SIZE_OPTIONS, "memory", "node_capacity"} - {*known}:
        return _size_advice(known)
    if meant in known:
        return suggestion(meant, known)
    if name == "timeout":
        return "For an expiry time, pass default_ttl= in seconds"
    if meant in _server_options():
        return f"The option {meant!r} needs servers: use Cache.from_url(url)"
    if meant in _in_process_options():
        return f"The option {meant!r} does not apply to running servers: remove it"
    return suggestion(name, known)


def _size_advice(known: Collection[str]) -> str:
    ways = []
    if "node_capacity" in known:
        ways.append("To limit an in-process node, pass node_entries= in entries or node_capacity= in bytes")
    if "near" in known:
        ways.append("To limit a server, pass memory= for local://, or else set its maxmemory")
    return ". ".join(ways)


def _open(url: str, options: dict[str, Any]) -> Cache[Any]:
    in_process_options = _in_process_options()
    server_options = _server_options()
    known = {*in_process_options, *server_options, "memory", "bypass"}
    if unknown := options.keys() - known:
        advice = _option_advice(min(unknown), known) or "Use the arguments of Cache, Cache.local or Cache.connect"
        raise TypeError(f"from_url() has no option {min(unknown)!r}; no cache was opened. {advice}")

    url = _normalized(url)
    scheme, separator, rest = url.partition("://")
    name, _, query = rest.partition("?")
    if not separator:
        raise ValueError(
            'the URL has no scheme; no cache was opened. Use "memory://", "local://name" or "redis://host:6379"'
        )

    if scheme.lower() == "memory":
        if name.strip("/"):
            raise ValueError('memory:// takes no name; no cache was opened. For a shared cache, use "local://name"')

        from_query = _parse_query(query, _MEMORY_QUERY)
        merged: dict[str, Any] = (
            {"nodes": 1, "node_capacity": "64MiB"} | usable_options(options, in_process_options) | from_query
        )
        if "replicas" not in from_query and type(merged.get("replicas")) is type(merged["nodes"]) is int:
            # The option may be meant for a fleet.
            merged["replicas"] = min(merged["replicas"], merged["nodes"])
        return Cache(**merged)

    if scheme.lower() == "local":
        usable = server_options - {"replicas"} | {"memory"} | local_fleet_options(url)
        return Cache.local(local_name(url), **local_options(url, usable_options(options, usable)))

    # Other text before "://" may hold a password, and is left to `Cache.connect`.
    if re.fullmatch(r"[a-zA-Z+-]+", scheme) and scheme.lower() not in _SCHEMES:
        advice = _nearest(scheme, _SCHEMES) or "Use memory://, local://, redis://, rediss://, valkey:// or unix://"
        raise ValueError(f"invalid URL: the scheme {quoted(scheme)} is unknown; no cache was opened. {advice}")
    return Cache.connect(url, **usable_options(options, server_options))


def usable_options(options: dict[str, Any], usable: Any) -> dict[str, Any]:
    """Return the options whose names are in `usable`. Logs a warning if that drops a size."""
    if options.get("memory") is not None and "memory" not in usable:
        _LOG.warning(
            "memory is ignored, because it applies only to local://: %s",
            "set node_capacity for a cache in this process" if "nodes" in usable else "set maxmemory on the servers",
        )
    if options.get("node_capacity") is not None and "node_capacity" not in usable:
        _LOG.warning(
            "node_capacity is ignored, because these servers have their own limit: "
            "set memory on local://, or maxmemory on other servers"
        )
    return {name: value for name, value in options.items() if name in usable}


def local_query(url: str) -> dict[str, Any]:
    """Return the options in the query of a `local://` URL."""
    return _parse_query(trim(url).partition("://")[2].partition("?")[2], _LOCAL_QUERY)


def local_fleet_options(url: str) -> set[str]:
    """Return the options that apply because the URL has `nodes`. Without it, they are meant for other deployments."""
    return set() if local_query(url).get("nodes") is None else {"replicas", "node_capacity"}


def local_options(url: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Cache.local`: the options, overridden by the URL's query."""
    from_query = local_query(url)
    merged = options | from_query

    if "node_capacity" in from_query:
        if merged.get("nodes") is None:
            raise ValueError("the URL has node_capacity but no nodes; no cache was opened. Add nodes, or use memory")
        merged["memory"] = from_query.get("memory")

    if "replicas" not in from_query and type(merged.get("replicas")) is type(from_query.get("nodes")) is int:
        # The option may be meant for a larger fleet.
        merged["replicas"] = min(merged["replicas"], merged["nodes"])
    return merged


def node_count(nodes: Any) -> int | None:
    """Check the option `nodes` of a local cache. Raises TypeError or ValueError."""
    if nodes is None:
        return None
    if isinstance(nodes, bool) or not hasattr(nodes, "__index__"):
        raise TypeError(f"nodes must be int, not {type_name(nodes)}; nothing was started")

    count = operator.index(nodes)
    if not 1 <= count <= NODES_MAX:
        raise ValueError(f"nodes must be from 1 to {NODES_MAX}; nothing was started")
    return count


def _normalized(url: str) -> str:
    """Accept the framework backends' `local:NAME`, and name the usual mistakes in an environment file."""
    check_encoding(url)

    url = trim(url)
    if url.startswith(("'", '"')):
        raise ValueError("the URL starts with a quotation mark; no cache was opened. Remove the quotes where it is set")
    if url.startswith("$"):
        raise ValueError("the URL is an unexpanded $VARIABLE; no cache was opened. Pass the value, from os.environ")
    if is_local_url(url) and "://" not in url:
        return f"local://{quote(local_name(url), safe='')}"
    return url


def _nearest(name: str, known: Iterable[str]) -> str:
    return suggestion(_SYNONYMS.get(name.lower(), name), known)


def _parse_query(query: str, allowed: tuple[str, ...]) -> dict[str, Any]:
    options = {}
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name.lower() == "zone":
            raise ValueError(
                "memory:// and local:// have no zones, because all their nodes are on one host; no cache was opened. "
                "Remove zone=, or list the URLs of independent servers"
            )
        if name.lower() not in allowed:
            advice = f"{_nearest(name, allowed)} Use {', '.join(allowed)}".lstrip()
            raise ValueError(f"the URL has no option {quoted(name)}; no cache was opened. {advice}")
        options[name] = text
    return parse_options(options)
