"""Turns redis-py's connection arguments into query options of a server URL. Used by the Django and Celery backends.

Invariant: a TLS or login setting reaches the URL or raises an error. The URL parser refuses those that it cannot apply.
"""

from __future__ import annotations

import inspect
import re
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_TLS_OR_LOGIN: Final = re.compile(r"username|password|ssl|ssl_\w+")
# Objects of redis-py that may log in or start TLS themselves.
_OPAQUE: Final = ("connection_pool", "credential_provider", "redis_connect_func")
# The packages whose classes only do what this client does itself. They are judged by name, so they may be absent.
_STANDARD_PACKAGES: Final = ("django_redis.", "redis.", "valkey.")


def path_of(value: Any) -> str:
    """Return the import path of a class, and "" for anything that is neither a class nor a path."""
    if inspect.isclass(value):
        return f"{value.__module__}.{value.__qualname__}"
    return value if isinstance(value, str) else ""


def is_standard(value: Any) -> bool:
    """Return whether a class, or its import path, belongs to redis-py or django-redis."""
    return path_of(value).startswith(_STANDARD_PACKAGES)


def refuse_own_class(name: str, value: Any) -> None:
    """Raise ValueError for a class of the site. It is never run, but may log in, choose a database or change keys."""
    if value and not is_standard(value):
        raise ValueError(
            f"the class in {name} would not run, because redis-py is not used: remove it. Put its TLS, login and "
            "database in the URL or the options"
        )


def is_security_setting(name: str) -> bool:
    """Return whether an argument of redis-py affects TLS or the login."""
    return _TLS_OR_LOGIN.fullmatch(name) is not None or name in {"connection_class", *_OPAQUE}


def security_query(settings: Mapping[str, Any], source: str) -> dict[str, Any]:
    """Return the query options for the TLS and login settings among redis-py's arguments.

    source: names the settings in an error. Raises ValueError for a setting that has no query option.
    """
    for name in _OPAQUE:
        if settings.get(name) is not None:
            raise ValueError(f"{name} in {source} is not supported: replace it with username, password and ssl options")
    refuse_own_class(f"connection_class of {source}", settings.get("connection_class"))

    query = {name: value for name, value in settings.items() if _TLS_OR_LOGIN.fullmatch(name)}
    if "ssl_cert_reqs" in query and not isinstance(query["ssl_cert_reqs"], str):
        query["ssl_cert_reqs"] = ssl.VerifyMode(query["ssl_cert_reqs"] or 0).name
    if path_of(settings.get("connection_class")).endswith("SSLConnection"):
        query["ssl"] = True

    # The URL parser refuses OCSP options. Leave out those that are False: that is redis-py's default, and asks nothing.
    return {name: value for name, value in query.items() if value is not None and (value or "ocsp" not in name)}


def sentinel_query(settings: Mapping[str, Any], source: str) -> dict[str, Any]:
    """Like `security_query`, for the connections to the Sentinels themselves."""
    return {f"sentinel_{name}": value for name, value in security_query(settings, source).items()}


def credentials_of(provider: Any) -> Callable[[], Any]:
    """Return the `credentials` argument of `Cache.connect` for a `CredentialProvider` of redis-py."""
    credentials: Callable[[], Any] | None = getattr(provider, "get_credentials", None)
    if credentials is None or isinstance(provider, type):
        raise TypeError("a credential provider must be an instance with a get_credentials method")
    return credentials


def is_sentinel_url(url: str) -> bool:
    """Return whether a URL names Sentinels."""
    return url.partition("://")[0].lower().endswith("+sentinel")


def mentions_tls(url: str) -> bool:
    """Return whether a URL has a TLS scheme, or the option `ssl`."""
    return re.search(r"^(rediss|valkeys)|[?&]ssl=", url, re.IGNORECASE) is not None


def with_query(url: str, options: Mapping[str, Any]) -> str:
    """Add query options to a URL. As in redis-py, what the URL already says takes precedence."""
    # A password may contain a question mark.
    address, *existing_query = re.split(r"\?(?=\w+=)", url, maxsplit=1)
    has_database = re.search(r"[^/]/\d+/?$", address) is not None
    added = {
        name: value for name, value in options.items() if value is not None and not (name == "db" and has_database)
    }
    if not added:
        return url

    query = "&".join([urlencode(added, quote_via=quote), *existing_query])
    return f"{address}?{query}"
