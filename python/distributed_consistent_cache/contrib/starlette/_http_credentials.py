"""Finds the credentials of an HTTP request, whose response `_http.py` must keep from other clients.

Vendors name their headers freely, so a header counts by the words in its name. A false match costs only cache hits.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from ..._base.text import quoted

_CREDENTIAL: Final = re.compile(
    r"""
    # Anywhere in the name: Authorization, X-ApiKey, X-Amzn-Oidc-Data, X-Forwarded-Client-Cert.
    auth | key | token | secret | passw | passcode | passphrase | credential | bearer | jwt | assertion
    | signature | hmac | cookie | session | user | login | email | principal | identity | oidc | saml | cert
    | tenant | account | consumer | customer
    # Whole words: X-Client-Id, SSL-Client-Subject-DN, Remote-Groups.
    | \b(?: (?:client|app)-?id | ssl-client | dn | subject | uid | sid | roles? | groups? | dpop | otp )\b
    | \b(?: pass | pwd | pin | access-code | ticket | licen[cs]e | org | organi[sz]ation | eppn | init-data )\b
    """,
    re.VERBOSE,
)
# Browsers and proxies send these for anonymous clients too.
_ANONYMOUS: Final = re.compile(r"sec-(fetch|ch)-.*|.*user-agent|(x-)?idempotency-key|:authority")
_HEADER_NAME: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")

# Stands for a certificate that the ASGI server has received. No header can have this name.
_CLIENT_CERTIFICATE: Final = ":client-certificate"


def parse_header_names(value: object) -> tuple[str, ...]:
    """Validate `credential_headers`, a name or an iterable of names. Raises TypeError or ValueError."""
    candidates = value if isinstance(value, Iterable) and not isinstance(value, str | bytes) else [value]
    names = set()

    for name in candidates:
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
    return tuple(sorted(name for name in names if _is_credential(name.replace("_", "-"), extra)))


def _is_credential(name: str, extra: tuple[str, ...]) -> bool:
    return name in extra or (_CREDENTIAL.search(name) is not None and _ANONYMOUS.fullmatch(name) is None)
