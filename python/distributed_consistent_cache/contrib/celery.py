"""A Celery result backend.

    app = Celery("shop", broker=.., backend="dccache+local://shop")

If no server accepts a result, the worker retries for 20 seconds and then raises. A miss means that the task is pending.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Any, Final

from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import BackendStoreError, ChordError, ImproperlyConfigured
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import retry_over_time

from .. import _core
from .._core import NoLiveNodeError, QuorumError
from ._shared import LOCAL, Shared

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# A chord's counter starts from _CHORD_BASE, so that a lost counter, which restarts at 0, can be detected. _UNSENT is
# larger than the number of tasks in any chord.
_CHORD_BASE: Final = 1 << 60
_UNSENT: Final = 1 << 40
_NOT_STORED: Final = (NoLiveNodeError, QuorumError)


def _on_retry(error: Exception, pauses: Iterator[float], _: int) -> float:
    _LOG.warning("a task result could not be stored, retrying: %s", error)
    return next(pauses)


class Backend(KeyValueStoreBackend):
    """A result backend.

    url: "valkey://host,valkey://other" for servers, "local://NAME" for a server shared by the processes of this host,
    or "memory://" for this process only. The app's `cache_backend_options` are arguments of `Cache.connect` or
    `Cache.local`.

    If a result cannot be stored, the worker raises an error once the `retry_policy` in
    `result_backend_transport_options` gives up.
    """

    key_t = bytes_to_str
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        if not url:
            raise ImproperlyConfigured("the result backend needs a URL, such as dccache+local://NAME")
        # With several servers, one that dies may lose the latest count. Celery then polls the results instead.
        self.implements_incr = len(_core.split_urls(url)) == 1
        super().__init__(app, url=url, **kwargs)
        scheme, _, name = url.partition("://")
        location = {"local": LOCAL + name, "memory": ""}.get(scheme, url)
        # Celery encodes results itself. They arrive as str and bytes, so reading them needs no unpickling.
        options = {"decode": "plain", **app.conf.cache_backend_options}
        if location:
            # Most results are read once and are worth waiting for. A separate prefix protects them from a clear of the
            # app's own cache.
            timeout = _core.urls_timeout(url) or 5.0
            options = {"near": None, "timeout": timeout, "write_quorum": "all", "prefix": "celery:", **options}
        self._shared = Shared.of(location, options)

    def _call_with_retry(self, operation: str, *args: Any, retry_on: Any = _NOT_STORED, **kwargs: Any) -> Any:
        """Call a method of the cache, and retry after the errors in `retry_on` according to the retry policy."""

        def call() -> Any:
            return getattr(self._shared.cache(), operation)(*args, **kwargs)

        policy = self.retry_policy | self.app.conf.result_backend_transport_options.get("retry_policy", {})
        # kombu is only partly typed.
        return retry_over_time(call, retry_on, errback=_on_retry, **policy)  # type: ignore[no-untyped-call]

    def exception_safe_to_retry(self, error: Exception) -> bool:
        """Tell Celery which errors to retry under `result_backend_always_retry`."""
        return isinstance(error, _NOT_STORED)

    def get(self, key: str) -> Any:
        return self._shared.cache().get(key)[0]

    def mget(self, keys: Iterable[str]) -> dict[str, Any]:
        return {key: value for key, (value, _) in self._shared.cache().get_many(keys).items()}

    def set(self, key: str, value: str | bytes) -> None:
        if not self._call_with_retry("put", key, value, ttl=self.expires or math.inf):
            raise BackendStoreError(
                "the stored result has a newer timestamp, from a clock that is ahead; nothing changed"
            )

    def delete(self, key: str) -> None:
        self._shared.cache().remove(key)

    def expire(self, key: str, value: float | None) -> None:
        self._shared.cache().touch(key, value or math.inf)

    # ---- chords: Celery runs the callback when `incr` returns how many results the group has

    def _apply_chord_incr(self, header_result_args: Any, body: Any, **kwargs: Any) -> Any:
        group_id, results = header_result_args
        # The size is unknown until the last task is sent, because a result may itself be a group.
        start = _CHORD_BASE + len(results) - _UNSENT
        self._call_with_retry("put", self.get_key_for_chord(group_id), start, ttl=self.chord_expires or math.inf)
        return super()._apply_chord_incr(header_result_args, body, **kwargs)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of tasks. Celery calls this when it sends the last one."""
        if self.implements_incr:
            self._count(self.get_key_for_chord(group_id), _UNSENT - chord_size)

    def incr(self, key: str) -> int:
        total = self._count(key, 1) - _CHORD_BASE
        if total < -_UNSENT:
            raise ChordError("the cache has lost the chord's count of finished tasks")
        return total

    def _count(self, key: str, by: int) -> int:
        # Do not retry after a QuorumError: a server may already have applied the increment.
        total: int = self._call_with_retry(
            "incr", key, by, ttl=self.chord_expires or math.inf, retry_on=NoLiveNodeError
        )
        return total

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        try:
            super().on_chord_part_return(request, state, result, **kwargs)
        except (ChordError, QuorumError) as error:
            self.chord_error_from_stack(maybe_signature(request.chord, app=self.app), error)

    # ---- other methods that Celery calls

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL of the backend, for logs."""
        return self.url if include_password else _core.mask_urls(self.url)

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {"url": self.url, "expires": self.expires, **(kwargs or {})})
