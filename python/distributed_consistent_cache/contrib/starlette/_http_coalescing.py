"""Decides which requests of `starlette.py` are coalesced, from the responses that this process has seen.

A coalesced request waits for a concurrent one, or makes others wait. That pays only if they can share a response. A
private one may take any time, as a long poll does.

Invariant: a request with credentials is coalesced only if the URL is known to be public.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from ._http import Page, Request

# Requests are not coalesced for this long after a response that they could not share.
_UNSHARED_SECONDS: Final = 60.0
# Bounds each of the two tables.
_KEYS_MAX: Final = 10_000


class Coalescing:
    """What one middleware knows about its URLs. A key is that of a URL, or of one of its variants."""

    def __init__(self) -> None:
        # By key and names of credentials: until when such requests are not coalesced.
        self._unshared_until: dict[tuple[str, tuple[str, ...]], float] = {}
        # The keys of the URLs whose latest page was public, oldest first.
        self._public: dict[str, None] = {}

    def applies(self, key: str, request: Request) -> bool:
        """Return whether a request may wait for others, and others for it."""
        # Cookies and unknown headers come with public pages too. With a token, a page is rarely worth waiting for.
        is_public = request.key in self._public and "authorization" not in request.credentials
        may_share = not request.credentials or is_public
        return may_share and not self.was_unshared(key, request)

    def was_unshared(self, key: str, request: Request) -> bool:
        """Return whether such a request has lately got a response that no other could use."""
        return self._unshared_until.get((key, request.credentials), 0.0) > time.monotonic()

    def note_page(self, request: Request, page: Page | None) -> None:
        """Learn whether a URL is public. page: a stored or new one, or None for a response that cannot be stored."""
        if page is None or not page.is_public:
            self._public.pop(request.key, None)
        elif request.key not in self._public:
            if len(self._public) >= _KEYS_MAX:
                self._public.pop(next(iter(self._public)), None)
            self._public[request.key] = None

    def note_shared(self, key: str, request: Request) -> None:
        """Record a response that waiting requests can use."""
        self._unshared_until.pop((key, request.credentials), None)

    def note_unshared(self, key: str, request: Request) -> None:
        """Record a response that is uncacheable, streamed or stale at once."""
        if len(self._unshared_until) >= _KEYS_MAX:
            self._unshared_until.clear()
        self._unshared_until[key, request.credentials] = time.monotonic() + _UNSHARED_SECONDS
