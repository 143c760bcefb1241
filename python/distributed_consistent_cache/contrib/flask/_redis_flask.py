"""Turns the CACHE_REDIS_* settings of Flask-Caching into a location. Used by `flask.py`.

Invariant: the settings are used, or an error or a warning names them.
No message shows a value, because that may hold a password.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from ..._backends.redis_settings import with_query
from ..._backends.shared import kind_of
from ..._base.options import is_local_url, spell_out_database
from ..._core import _Deployment, split_urls

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_LOG: Final = logging.getLogger("distributed_consistent_cache")
_PREFIX: Final = "CACHE_REDIS_"
_KNOWN: Final = {
    "CLUSTER",
    "DB",
    "HOST",
    "PASSWORD",
    "PORT",
    "SENTINELS",
    "SENTINEL_MASTER",
    "SENTINEL_PASSWORD",
    "URL",
}
_ADVICE: Final = (
    'no cache was opened. Set CACHE_ARGS to ["redis://HOST:PORT"] to share it, or to ["memory://"] to keep it private'
)
_NO_LOCATION: Final = f"CACHE_ARGS names no location; {_ADVICE}"


def location_from_redis_settings(config: Mapping[str, Any]) -> str | list[str]:
    """Return the location that CACHE_REDIS_* names. Raises ValueError if there is no usable one."""
    settings = _settings(config)
    if not settings:
        raise ValueError(_NO_LOCATION)

    if isinstance(url := settings.get("URL"), str) and is_local_url(url):
        return url

    try:
        urls = _urls(settings)
    except ValueError as error:
        raise ValueError(f"{_names(settings)} cannot be used, because {error}; {_ADVICE}") from None
    return urls[0] if len(urls) == 1 else urls


def check_ignored(config: Mapping[str, Any], location: str | Iterable[str]) -> None:
    """Warn about the settings of an app that gives its own location.

    Raises ValueError for another database, and for an empty location, as from an unset environment variable.
    """
    if not location:
        raise ValueError(_NO_LOCATION)
    if (database := config.get("CACHE_REDIS_DB")) and kind_of(location) == "servers":
        servers = _Deployment.parse(location if isinstance(location, str) else " ".join(location))
        if any(str(node.database or 0) != str(database) for node in servers.data_nodes):
            raise ValueError(
                "CACHE_REDIS_DB differs from the database in the cache's URL, which may be another app's; no cache was "
                "opened. Put the database in that URL, and remove the setting"
            )

    ignored = {name: value for name, value in _settings(config).items() if (name, value) != ("URL", location)}
    if ignored:
        _LOG.warning(
            "the cache ignores %s, because CACHE_ARGS or CACHE_OPTIONS names its location. "
            "Put the login and the database in that URL, and remove the ignored settings",
            _names(ignored),
        )


def _settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that have a value, without their prefix."""
    return {name: value for name in sorted(_KNOWN) if (value := config.get(_PREFIX + name)) not in (None, "", [], ())}


def _names(settings: Mapping[str, Any]) -> str:
    return ", ".join(_PREFIX + name for name in settings)


def _urls(settings: Mapping[str, Any]) -> list[str]:
    """Read the settings as Flask-Caching's backends do. Raises ValueError."""
    is_sentinel = any(name.startswith("SENTINEL") for name in settings)
    if sum((is_sentinel, "CLUSTER" in settings, "URL" in settings or "HOST" in settings)) > 1:
        raise ValueError("they name several kinds of deployment")
    if not all(isinstance(settings.get(name, ""), str) for name in ("URL", "HOST", "CLUSTER")):
        raise ValueError("an address is not a str")

    if "URL" in settings:
        urls = spell_out_database(split_urls(settings["URL"]))
        return [with_query(url, {"db": settings.get("DB")}) for url in urls]

    login = {"password": settings.get("PASSWORD")}
    if "CLUSTER" in settings:
        return [with_query(f"redis://{node.strip()}", login) for node in settings["CLUSTER"].split(",")]

    query = {**login, "db": settings.get("DB")}
    if not is_sentinel:
        return [with_query(f"redis://{_address(settings.get('HOST', 'localhost'), settings.get('PORT', 6379))}", query)]

    try:
        hosts = ",".join(_address(host, port) for host, port in settings.get("SENTINELS", [("127.0.0.1", 26379)]))
    except (TypeError, ValueError):
        raise ValueError("the Sentinels are not pairs of a host and a port") from None

    url = f"redis+sentinel://{hosts}/{settings.get('SENTINEL_MASTER', 'mymaster')}"
    return [with_query(url, {**query, "sentinel_password": settings.get("SENTINEL_PASSWORD")})]


def _address(host: str, port: object) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
