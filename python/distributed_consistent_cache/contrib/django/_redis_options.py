"""Translates the OPTIONS of django-redis and of Django's Redis backend into server URLs and arguments of `Cache`.

Invariant: an option is ignored silently only if that cannot change what the site sees.
"""

from __future__ import annotations

import inspect
import re
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

from django.core.cache.backends.redis import RedisSerializer
from django.utils.module_loading import import_string

if TYPE_CHECKING:
    from collections.abc import Mapping

# Arguments of redis-py that are query options of a URL here. The URL parser refuses the TLS options that it lacks.
_URL_OPTIONS: Final = re.compile(r"db|username|password|socket_timeout|socket_connect_timeout|ssl|ssl_\w+")
# They tune a pool, retries, encoding, logging or a limit on entries, none of which exists here.
_IGNORED: Final = frozenset(
    """
    client_name close_connection compress_min_len connection_pool_class_kwargs cull_frequency decode_responses encoding
    encoding_errors health_check_interval lib_name lib_version log_ignored_exceptions max_connections max_entries
    pickle_version protocol replica_read_only retry retry_on_error retry_on_timeout single_connection_client
    socket_keepalive socket_keepalive_options socket_read_size
    """.split()  # noqa: SIM905 - a list would take a line for each name
)
_CLASS_OPTIONS: Final = frozenset(
    {
        "client_class",
        "connection_class",
        "connection_factory",
        "connection_pool_class",
        "parser_class",
        "pool_class",
        "redis_client_class",
    }
)
# The packages whose classes only do what this client does itself.
_STANDARD_PACKAGES: Final = ("django_redis.", "redis.")
_PICKLE_SERIALIZERS: Final = (
    "django_redis.serializers.pickle.PickleSerializer",
    "django.core.cache.backends.redis.RedisSerializer",
)


class Translation:
    """The result of translating options, whose names are in lower case.

    urls: the servers, with credentials and TLS options. options: arguments of `Cache`, and every option that is not
    known here. warnings: the options that have no effect, although the site may rely on them.

    Raises ValueError, TypeError or ImportError for an invalid option.
    """

    def __init__(self, urls: list[str], options: Mapping[str, Any]) -> None:
        self.urls = list(dict.fromkeys(urls))
        self.options: dict[str, Any] = {}
        self.warnings: list[str] = []
        self._query: dict[str, Any] = {}
        remaining = dict(options)
        sentinels, sentinel_login = remaining.pop("sentinels", None), remaining.pop("sentinel_kwargs", None) or {}
        for name in ("redis_client_kwargs", "connection_pool_kwargs"):
            # Their `timeout` is the wait for a pooled connection.
            remaining |= {key: value for key, value in lower_case(remaining.pop(name, {})).items() if key != "timeout"}
        for name, value in remaining.items():
            self._translate(name, value, options)
        client = _path(options.get("client_class") or "")
        if client.startswith("django_redis.") and not client.endswith(".ShardClient"):
            # The other URLs are read replicas. The near cache does their job.
            del self.urls[1:]
        elif len(self.urls) > 1 and not client and "replicas" not in options:
            self.warnings.append(
                "LOCATION has several URLs, which are used as a fleet or as nodes of a cluster. If they are a primary "
                "and its read replicas, keep only the primary. Otherwise set the option replicas (None is the default)"
            )
        if sentinels:
            self._query |= {f"sentinel_{name}": sentinel_login.get(name) for name in ("username", "password")}
            self.urls = [_sentinel_url(url, sentinels) for url in self.urls[:1]]
        self.urls = [_with_query(url, self._query) for url in self.urls]

    def _translate(self, name: str, value: Any, options: Mapping[str, Any]) -> None:
        if name == "ssl_cert_reqs":
            self._query[name] = ssl.VerifyMode(value or 0).name if not isinstance(value, str) else value
        elif _URL_OPTIONS.fullmatch(name):
            self._query[name] = value
        elif name in _CLASS_OPTIONS:
            if value is not None and not _path(value).startswith(_STANDARD_PACKAGES):
                self.warnings.append(f"the option {name.upper()} is ignored, because redis-py is not used")
            if _path(value).endswith(".SSLConnection"):
                self._query["ssl"] = True
        elif name == "ignore_exceptions":
            if not value:
                self.warnings.append("IGNORE_EXCEPTIONS=False is ignored: errors are logged, and reads then miss")
        elif name == "compressor":
            if "compression" not in options and not _path(value).endswith(".IdentityCompressor"):
                self.options["compression"] = "lz4" if _path(value).endswith(".Lz4Compressor") else "zstd"
        elif name == "serializer":
            if _path(value) not in _PICKLE_SERIALIZERS:
                self.options[name] = _serializer(value, options)
        elif name not in _IGNORED:
            self.options[name] = value


def lower_case(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with their names in lower case. Raises ValueError if two then have the same name."""
    lowered = {str(name).lower(): value for name, value in options.items()}
    if len(lowered) < len(options):
        raise ValueError("OPTIONS has the same option in two letter cases: remove one")
    return lowered


def _path(value: Any) -> str:
    """Return the import path of a class that is given as itself or as its path, and "" for anything else."""
    if inspect.isclass(value):
        return f"{value.__module__}.{value.__qualname__}"
    return value if isinstance(value, str) else ""


class RedisStyleSerializer:
    """Adapts a serializer of another backend, whose `dumps` may return an int for Redis to store as digits."""

    def __init__(self, serializer: Any) -> None:
        self._dumps, self._loads = serializer.dumps, serializer.loads

    def dumps(self, value: Any) -> Any:
        data = self._dumps(value)
        return b"%d" % data if isinstance(data, int) else data

    def loads(self, data: bytes | str) -> Any:
        return self._loads(data)


def _serializer(value: Any, options: Mapping[str, Any]) -> Any:
    if isinstance(value, RedisSerializer):
        return RedisStyleSerializer(value)
    if value == "pickle" or not _path(value):
        return value
    cls: Any = import_string(value) if isinstance(value, str) else value
    if not inspect.isfunction(inspect.getattr_static(cls, "dumps", None)) or inspect.ismodule(cls):
        # A module, or a class with static methods, needs no instance.
        return cls
    # django-redis passes the OPTIONS to its serializers. Django passes nothing.
    if "options" in inspect.signature(cls).parameters:
        return RedisStyleSerializer(cls(options={name.upper(): option for name, option in options.items()}))
    return RedisStyleSerializer(cls())


def _sentinel_url(url: str, sentinels: Any) -> str:
    """Rewrite django-redis's `redis://service/db`, whose host is the name of a Sentinel service."""
    parts = re.fullmatch(r"(redis|valkey)(s?)://(.*@)?([^@/?:]+)(?::\d+)?([^@]*)", url)
    if parts is None:
        raise ValueError("with SENTINELS, LOCATION must be redis://SERVICE_NAME/DB")
    hosts = ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in sentinels)
    tail = re.sub(r"(?<=[?&])is_master=\w*&?", "", parts[5]).rstrip("?&")
    return f"redis{parts[2]}+sentinel://{parts[3] or ''}{hosts}/{parts[4]}{tail}"


def _with_query(url: str, options: Mapping[str, Any]) -> str:
    """Add query options to a URL. As in redis-py, what the URL already says takes precedence."""
    # A password may contain a question mark.
    address, *own = re.split(r"\?(?=\w+=)", url, maxsplit=1)
    has_database = re.search(r"[^/]/\d+/?$", address) is not None
    added = {
        name: value for name, value in options.items() if value is not None and not (name == "db" and has_database)
    }
    return f"{address}?{'&'.join([urlencode(added, quote_via=quote), *own])}" if added else url
