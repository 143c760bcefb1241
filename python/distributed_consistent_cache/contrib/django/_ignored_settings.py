"""Reports the settings of django-redis and LocMemCache that have no effect here, and a LOCATION that breaks Sentry.

A setting that a site may rely on is logged as a warning. One that only tunes redis-py warns only in `manage.py check`.
"""

from __future__ import annotations

import logging
import pickle
import re
import sys
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core import checks
from django.core.cache import caches

from ..._backends.redis_settings import path_of
from ..._backends.shared import kind_of
from ..._base.options import parse_options
from ._redis_options import IGNORED_OPTIONS, flattened

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

_LOG: Final = logging.getLogger("distributed_consistent_cache")
_LOGGING: Final = "failures are always logged, at a limited rate, by the logger distributed_consistent_cache"
_HERD: Final = "get_or_set has stampede protection instead"
_SITE_WIDE: Final = {
    "DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS": _LOGGING,
    "DJANGO_REDIS_LOGGER": _LOGGING,
    "DJANGO_REDIS_CLOSE_CONNECTION": "connections stay open",
    "DJANGO_REDIS_SCAN_ITERSIZE": "scans choose their own batch size",
    "CACHE_HERD_TIMEOUT": _HERD,
}


def _ignored(location: str | Iterable[str], options: Mapping[str, Any]) -> Iterator[tuple[bool, str]]:
    """Yield a pair for each ignored setting of an entry: whether the site may rely on it, and a message."""
    for name, reason in _SITE_WIDE.items():
        if settings.configured and getattr(settings, name, None):
            yield True, f"the setting {name} is ignored: {reason}"

    if isinstance(location, str) and kind_of(location) == "servers" and re.search(r",|\s\w+://", location):
        advice = "Sentry parses text as one URL, and then raises or records the password. Write a list of URLs"
        yield "sentry_sdk" in sys.modules, f"LOCATION names several servers in one string. {advice}"

    options = flattened(parse_options(options))
    if path_of(options.get("client_class") or "").endswith(".HerdClient"):
        yield True, f"the HerdClient of CLIENT_CLASS is ignored: {_HERD}"

    for name in sorted(IGNORED_OPTIONS & options.keys()):
        message = f"the option {name.upper()} is ignored"
        if name in {"max_entries", "cull_frequency"}:
            advice = "the cache is limited in bytes. In the process, set node_capacity or node_entries"
            yield kind_of(location) == "process", f"{message}: {advice}"
        elif name == "pickle_version":
            yield options[name] not in (-1, pickle.HIGHEST_PROTOCOL), f"{message}: the newest protocol is used"
        elif name == "close_connection":
            yield bool(options[name]), f"{message}: connections stay open"
        else:
            yield False, f"{message} by the cache, which does not use redis-py. Pool options apply to the raw client"


def log_ignored_settings(entry_name: str, location: str | Iterable[str], options: Mapping[str, Any]) -> None:
    """Log the ignored settings of an entry of CACHES."""
    is_check = sys.argv[1:2] == ["check"]
    for may_matter, message in _ignored(location, options):
        _LOG.log(logging.WARNING if may_matter or is_check else logging.INFO, "%s: %s", entry_name, message)


def _check_ignored_settings(**_: Any) -> list[checks.CheckMessage]:
    """List the ignored settings as a system check. They are `Info`, so `check --fail-level WARNING` still passes."""
    messages = []
    for alias, entry in settings.CACHES.items():
        backend = caches[alias]
        if any(base.__module__.startswith(__package__) for base in type(backend).__mro__):
            ignored = _ignored(entry.get("LOCATION", ""), entry.get("OPTIONS", {}))
            messages += [checks.Info(f"CACHES[{alias!r}]: {message}", id="dccache.I001") for _, message in ignored]
    return messages


checks.register(_check_ignored_settings, checks.Tags.caches)
