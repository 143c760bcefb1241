"""Finds the credentials of an HTTP request, whose response `_http.py` must keep from other clients.

An app may check any header, so each counts as a credential unless it is known to be harmless. That costs only hits.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from ..._base.iterables import items_of
from ..._base.text import quoted

# What anonymous clients send, and what is added on the way. No wildcard may match a header that identifies a client.
_HARMLESS: Final = re.compile(
    r"""
    # HTTP itself.
    :authority | host | connection | proxy-connection | keep-alive | te | upgrade | http2-settings | alt-used
    | accept(-charset|-encoding|-language)? | cache-control | pragma | priority | range | content-(length|type)
    | if-(match|none-match|modified-since|unmodified-since|range) | (x-)?idempotency-key | early-data
    # Browsers.
    | user-agent | referer | origin | dnt | upgrade-insecure-requests | x-requested-with | purpose | x-moz
    | sec-(fetch|ch)-.+ | sec-(gpc|purpose|speculation-tags) | service-worker(-navigation-preload)? | save-data
    | available-dictionary | dictionary-id | device-memory | downlink | dpr | ect | rtt | (viewport-)?width
    # Proxies and load balancers.
    | via | forwarded | x-forwarded-(for|host|port|prefix|proto|protocol|scheme|server|ssl) | x-original-forwarded-for
    | x-real-ip | x-scheme | x-nginx-proxy | x-varnish | x-amzn-(trace-id|tls-version|tls-cipher-suite)
    | x-envoy-(attempt-count|expected-rq-timeout-ms|external-address)
    # CDNs.
    | cdn-loop | true-client-ip | fastly-(client-ip|ff|ssl) | x-timer | x-amz-cf-id
    | cloudfront-(forwarded-proto|is-\w+-viewer|viewer-(address|asn|country))
    | cf-(ray|visitor|request-id|ew-via|warp-tag-id|device-type|connecting-(ip|ipv6|o2o)|pseudo-ipv4)
    | cf-(ip(city|continent|country|latitude|longitude)|region|region-code|metro-code|postal-code|timezone)
    # Tracers.
    | x-request-(id|start) | x-correlation-id | traceparent | tracestate | baggage | sentry-trace | newrelic
    | b3 | x-b3-(traceid|spanid|parentspanid|sampled|flags) | x-cloud-trace-context
    | x-datadog-(trace-id|parent-id|sampling-priority|origin|tags)
    """,
    re.VERBOSE,
)
_HEADER_NAME: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")

# Stands for a certificate that the ASGI server has received. No header can have this name.
_CLIENT_CERTIFICATE: Final = ":client-certificate"


def parse_header_names(value: object) -> tuple[str, ...]:
    """Validate `credential_headers`, a name or an iterable of names. Raises TypeError or ValueError."""
    candidates = value if isinstance(value, Iterable) and not isinstance(value, str | bytes) else [value]
    names = set()

    for name in items_of("credential_headers", candidates):
        if not (isinstance(name, str) and _HEADER_NAME.fullmatch(name.strip())):
            error = ValueError if isinstance(name, str) else TypeError
            raise error(
                f"credential_headers has {quoted(name)}, which is not a header name; nothing was done. "
                'Pass a list such as ["X-Shop", "X-Partner"]'
            )

        # WSGI and Django spell X-Shop as HTTP_X_SHOP.
        names.add(name.strip().removeprefix("HTTP_").lower().replace("_", "-"))

    return tuple(sorted(names))


def credentials_of(scope: Mapping[str, Any], headers: Iterable[str], extra: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names of a request's credentials. headers: in lower case. extra: from `parse_header_names`."""
    names = _credential_headers(tuple(headers), extra)

    tls = (scope.get("extensions") or {}).get("tls")
    if tls and (tls.get("client_cert_chain") or tls.get("client_cert_name")):
        return (*names, _CLIENT_CERTIFICATE)
    return names


# Cached, because clients of one kind, such as one browser, send the same header names.
@functools.lru_cache(maxsize=128)
def _credential_headers(names: tuple[str, ...], extra: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(sorted(name for name in names if name in extra or not _HARMLESS.fullmatch(name)))
