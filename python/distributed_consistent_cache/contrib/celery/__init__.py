"""A Celery result backend.

    app = Celery("shop", broker=.., backend="dccache+local://shop")

While no server answers, reads and writes are retried for 20 seconds and then raise. Only a task whose server has no
result is pending.
"""

from __future__ import annotations

import functools
import logging
import math
import pkgutil
import re
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import BackendStoreError, ChordError, ImproperlyConfigured
from celery.result import ResultSet
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import retry_over_time

from ... import _core
from ..._backends.redis_settings import (
    credentials_of,
    is_sentinel_url,
    mentions_tls,
    security_query,
    sentinel_query,
    with_query,
)
from ..._backends.retries import FailedWrite
from ..._backends.shared import LOCAL, Shared, as_ttl, kind_of
from ..._base.foreign import require_private
from ..._base.options import is_local_url, parse_options, trim
from ..._core import QuorumError, _StallOps
from ..._drivers.sync_driver import SyncDriver, run_sync
from ..._entries import Entries
from ..._from_url import local_query
from ..._operations.false_misses import UNREACHABLE, confirm_misses
from ._chord import Chord
from ._polling import polls
from ._task_progress import Progress

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# The time that a worker has to send a chord's callback, besides joining the results. Then another one may take over.
_SEND_SECONDS: Final = 30.0
# How often a write of a task's state is retried after losing to a duplicate delivery of that task. The duplicate writes
# at most twice: when it starts, and when it ends.
_WRITE_CONFLICTS_MAX: Final = 2
# The longest pause between polls for a caller that wants to see progress.
_PROGRESS_PAUSE_SECONDS: Final = 0.05
# The private methods of Celery that this backend overrides, because there are no public hooks.
_PRIVATE_OVERRIDES: Final = ("_apply_chord_incr", "_set_with_state", "_store_result")
# Celery hides only the password before a URL's first host: not that of a later host, or one in a query.
_SHOWN_PASSWORD: Final = re.compile(r"://.*://[^/@]*:[^/@]+@|[?&]\w*password=[^&,]", re.IGNORECASE)


@dataclass
class _Delivery:
    """One finished run of a chord's member."""

    request: Any
    chord: Chord
    is_repeat: bool = False
    # The chord's `GroupResult`, once it has been read.
    header: Any = None


# Celery's `on_chord_part_return` does not pass the request to the methods that it calls.
_delivery: Final[ContextVar[_Delivery | None]] = ContextVar("delivery", default=None)


def _on_retry(error: Exception, pauses: Iterator[float], _: int) -> float:
    _LOG.warning("the result backend cannot reach its server, retrying: %s", error)
    return next(pauses)


def _pause_max(on_message: object) -> float:
    return math.inf if on_message is None else _PROGRESS_PAUSE_SECONDS


def _earlier_tasks(results: list[Any]) -> list[str]:
    """Return the tasks before these results in their chains and chords, in the order in which they run."""
    task_ids: dict[str, None] = {}
    seen = set()
    pending = [getattr(result, "parent", None) for result in reversed(results)]
    while pending:
        result = pending.pop()
        if isinstance(result, str):
            task_ids[result] = None
        elif result is not None and id(result) not in seen:
            seen.add(id(result))
            pending += reversed(result.results or ()) if isinstance(result, ResultSet) else [result.id]
            pending.append(getattr(result, "parent", None))
    return list(task_ids)


def _with_one_login(url: str) -> list[str]:
    """Return the URL of each server. The first one's login applies to those that have none."""
    first, *others = _core.split_urls(url)
    login = re.match(r"[^/]*://([^/]*@)?", first)
    return [first, *(re.sub(r"://(?![^/]*@)", lambda _: f"://{(login and login[1]) or ''}", other) for other in others)]


def _with_redis_settings(url: str, conf: Any) -> str:
    """Add the TLS and login settings of Celery's Redis backend to a URL."""
    settings = {"username": conf.get("redis_username"), "password": conf.get("redis_password")}
    if tls := _core._parse_setting("redis_backend_use_ssl", conf.get("redis_backend_use_ssl"), default=None):
        settings |= {**(tls if isinstance(tls, Mapping) else {}), "ssl": True}
    query = security_query(settings, "redis_backend_use_ssl")

    if is_sentinel_url(url):
        if tls and not mentions_tls(url):
            # As in Celery, that setting is only for the data nodes.
            query["sentinel_ssl"] = False
        query |= sentinel_query(conf.result_backend_transport_options.get("sentinel_kwargs") or {}, "sentinel_kwargs")
    return with_query(url, query)


class Backend(KeyValueStoreBackend):
    """A result backend.

    url: "valkey://host,valkey://other" for servers, "local://NAME" for a server shared by the processes of this host,
    or "memory://" for this process only. The app's `cache_backend_options` are arguments of `Cache.connect` or
    `Cache.local`. On a network, the TLS and login settings of Celery's Redis backend apply too. The login of the first
    URL applies to all. A password elsewhere in `url` raises ImproperlyConfigured, because Celery would print it.

    If a result cannot be stored or read, the call raises an error once the `retry_policy` in
    `result_backend_transport_options` gives up.

    That takes 20 seconds by default, and `result_backend_always_retry` also applies.

    `result.get()` polls. Each pause is a tenth of the time that it has waited, from 1 ms up to its `interval`. Its
    `on_message` gets every state of the task in order, if that is among the last 1,000 and at most a minute old.
    It also gets those of the earlier tasks of a chain or chord.

    Results are written to every reachable replica, under the prefix "celery:". The cache unpickles nothing itself:
    `result_serializer` and `result_accept_content` apply.

    On one server, a chord's callback runs once even if a member is delivered twice. It fails with ChordError if the
    server loses the chord's state. With several servers, list them all in the URL. Celery's `chord_unlock` task then
    polls every `result_chord_retry_interval`.
    """

    key_t = bytes_to_str
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        if not url:
            raise ImproperlyConfigured("the result backend needs a URL, such as dccache+local://NAME")

        for name in _PRIVATE_OVERRIDES:
            require_private(KeyValueStoreBackend, name, "the result backend cannot work, and was not made")

        if _SHOWN_PASSWORD.search(url) and url in str(app.conf.result_backend):
            raise ImproperlyConfigured(
                "`celery report` would print a password of the result backend's URL. Give the login only before the "
                "first host, or in the setting redis_password. That of Sentinels belongs in sentinel_kwargs"
            )

        is_local_fleet = is_local_url(url) and local_query(url).get("nodes") not in {None, 1}
        # Count a chord's members only on a single server. With several, one that dies may lose the latest count.
        # Without `implements_incr`, Celery polls the members' results instead.
        self.implements_incr = len(_core.split_urls(url)) == 1 and not is_local_fleet
        super().__init__(app, url=url, **kwargs)

        scheme, _, name = trim(url).partition("://")
        # `Cache.from_url` reads the options in a query.
        location = url if "?" in name else {"local": LOCAL + name, "memory": ""}.get(scheme, url)
        # Celery encodes results itself. They arrive as str and bytes, so reading them needs no unpickling.
        options = {"decode": "plain", **parse_options(app.conf.cache_backend_options)}

        if location:
            # Most results are read once, so there is no near cache. They cannot be recomputed, so the timeout is long.
            # A separate prefix protects them from a clear of the app's own cache.
            timeout = _core.urls_timeout(url) or 5.0
            options = {"near": None, "timeout": timeout, "prefix": "celery:", **options}

        if kind_of(location) == "servers":
            location = " ".join(_with_one_login(url))
        if _core.urls_use_network(url):
            location = " ".join(_with_redis_settings(server_url, app.conf) for server_url in _with_one_login(url))
            if provider := app.conf.get("redis_backend_credential_provider"):
                provider = pkgutil.resolve_name(provider)() if isinstance(provider, str) else provider
                options.setdefault("credentials", credentials_of(provider))

        # Celery also makes a backend only to show its URL.
        self._shared = Shared.of(location, options, shares_memory=True, is_checked=False)
        self._shared.add_backend(waits=False)
        self._progress = Progress(self._shared)

    @property
    def cache(self) -> _core.Cache[Any]:
        """The underlying `Cache`, for `stats()`, `metrics()` or `serve()`."""
        return self._shared.cache()

    def _call_with_retry(self, operation: str, *args: Any, retry_on: Any = UNREACHABLE, **kwargs: Any) -> Any:
        """Call a method of the cache, and retry after the errors in `retry_on` according to the retry policy."""
        return self._retry(lambda: getattr(self._shared.cache(), operation)(*args, **kwargs), retry_on)

    def _remove(self, key: str) -> None:
        self._write(Entries.remove, key)

    def _put(self, key: str, value: Any, ttl: float | None) -> bool:
        return self._write(Entries.set, key, value, ttl)

    def _write(self, operation: Callable[..., Coroutine[Any, Any, bool]], *args: Any) -> bool:
        """Set or remove a key. After a failure, wait for the journal's retry as long as the retry policy says."""
        cache = self._retry(self._shared.cache)
        entries = Entries(SyncDriver(cache), guards=False if operation is Entries.set else None)
        since_us = _StallOps.now_us(cache)
        try:
            return run_sync(operation(entries, *args))
        except UNREACHABLE as error:
            # The task's next state may be stored during a pause between retries. With `yields`, this write does not
            # overwrite it.
            failed = FailedWrite(operation, entries, args, error, since_us, yields=True)
            return bool(self._retry(lambda: run_sync(failed.resume())))

    def _retry(self, call: Callable[[], Any], retry_on: Any = UNREACHABLE) -> Any:
        policy = self.retry_policy | self.app.conf.result_backend_transport_options.get("retry_policy", {})
        # kombu is only partly typed.
        return retry_over_time(call, retry_on, errback=_on_retry, **policy)  # type: ignore[no-untyped-call]

    def _read(self, keys: list[str]) -> dict[str, tuple[Any, int]]:
        """Like `Cache.get_many`, but a key whose server does not answer is retried, and is no miss."""

        async def get_many(keys: list[str]) -> dict[str, tuple[Any, int]]:
            return self._shared.cache().get_many(keys)

        async def read() -> dict[str, tuple[Any, int]]:
            found = await get_many(keys)
            missed = [key for key in keys if key not in found]
            return found | await confirm_misses(SyncDriver(self._shared.cache()), missed, get_many)

        found: dict[str, tuple[Any, int]] = self._retry(lambda: run_sync(read()))
        return found

    def exception_safe_to_retry(self, error: Exception) -> bool:
        """Tell Celery which errors to retry under `result_backend_always_retry`."""
        return isinstance(error, UNREACHABLE)

    def get(self, key: str) -> Any:
        return self._read([key]).get(key, (None, -1))[0]

    def mget(self, keys: Iterable[str]) -> dict[str, Any]:
        return {key: value for key, (value, _) in self._read(list(keys)).items()}

    def set(self, key: str, value: str | bytes) -> None:
        is_stored = self._put(key, value, as_ttl(self.expires or None))
        if not is_stored and self.get(key) != value:
            raise BackendStoreError(
                "the stored result has a newer timestamp, from a clock that is ahead; nothing changed"
            )

    def _store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        """Store a task's state. A write may lose to another delivery of the same task, which is not an error."""
        for _ in range(_WRITE_CONFLICTS_MAX):
            try:
                return super()._store_result(task_id, result, state, *args, **kwargs)
            except BackendStoreError:
                if state in states.READY_STATES and self._get_task_meta_for(task_id)["status"] == state:
                    return result
        return super()._store_result(task_id, result, state, *args, **kwargs)

    def _set_with_state(self, key: str, value: str | bytes, state: str, *args: Any, **kwargs: Any) -> Any:
        if state not in states.READY_STATES:
            self._progress.record(key, value)
        return super()._set_with_state(key, value, state, *args, **kwargs)

    def delete(self, key: str) -> None:
        self._remove(key)

    def forget(self, task_id: str) -> None:
        """Delete a task's result, and the states that it has reported."""
        key = self.get_key_for_task(task_id)
        self._progress.forget(key, self._read, functools.partial(self._call_with_retry, "remove_many"))
        super().forget(task_id)

    def expire(self, key: str, value: float | None) -> None:
        self._call_with_retry("touch", key, as_ttl(value or None))

    # ---- waiting for results

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: Any = None,
        propagate: bool = True,
    ) -> Any:
        """Wait for an `AsyncResult`, and return its value."""
        # A subclass may have replaced `wait_for` with a method that takes only Celery's arguments.
        progress: dict[str, Any] = {} if on_message is None else {"on_message": on_message}
        if on_message is not None and type(self).wait_for is Backend.wait_for:
            progress["earlier"] = _earlier_tasks([result])
        meta = self.wait_for(
            result.id, timeout=timeout, interval=interval, no_ack=no_ack, on_interval=on_interval, **progress
        )
        result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
        on_message: Callable[[Any], object] | None = None,
        *,
        earlier: Sequence[str] = (),
    ) -> Any:
        """Return a task's final state. Raises Celery's TimeoutError. earlier: more tasks for `on_message`."""
        self._reopen(earlier)
        for _ in polls({task_id, *earlier}, timeout, interval, on_interval, _pause_max(on_message)):
            meta = self.get_task_meta(task_id)
            if on_message is not None:
                self._report_progress([task_id], earlier, on_message)

            if meta["status"] in states.READY_STATES:
                if on_message is not None:
                    on_message(meta)
                return meta
        raise exceptions.TimeoutError("The operation timed out.")

    def iter_native(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
    ) -> Iterator[tuple[str, Any]]:
        """Yield the id and final state of each task of a group as it ends. Raises Celery's TimeoutError."""
        self._ensure_not_eager()
        pending = set()
        for member in result.results or ():
            if isinstance(member, ResultSet):
                # Celery waits for the members of a nested group itself.
                yield member.id, member.results
            else:
                pending.add(member.id)

        earlier = [] if on_message is None else _earlier_tasks([result, *(result.results or ())])
        earlier = [task_id for task_id in earlier if task_id not in pending]
        self._reopen(earlier)
        for _ in polls(pending, timeout, interval, on_interval, _pause_max(on_message)):
            ready = dict(self.get_many(list(pending), interval=0, no_ack=no_ack, max_iterations=1))
            if on_message is not None:
                self._report_progress(pending, earlier, on_message)

            pending.difference_update(ready)
            for task_id, meta in ready.items():
                if on_message is not None:
                    on_message(meta)
                yield task_id, meta
            if not pending:
                return
        raise exceptions.TimeoutError(f"Operation timed out ({timeout})")

    def _reopen(self, task_ids: Sequence[str]) -> None:
        """Report these tasks again if their final states have changed since an earlier wait reported them."""
        self._progress.reopen([self.get_key_for_task(task_id) for task_id in task_ids], self.mget)

    def _report_progress(
        self, task_ids: Iterable[str], earlier: Sequence[str], on_message: Callable[[Any], object]
    ) -> None:
        """Report the new unfinished states, and the final ones of the earlier tasks.

        The caller must read the results before this call. Otherwise a task could log a state and finish in between,
        and its final state would be reported while that state is missed.
        """
        own_keys = [self.get_key_for_task(task_id) for task_id in task_ids]
        # Read these tasks first. If one has a state, the earlier tasks of its chain have ended, so the read below finds
        # their final states.
        own = self._progress.unseen(own_keys)

        keys = self._progress.unfinished([self.get_key_for_task(task_id) for task_id in earlier])
        latest = self.mget(keys) if keys else {}
        unseen = self._progress.unseen(list(latest)) | own

        for key in (*keys, *own_keys):
            for meta in map(self.decode_result, unseen.get(key, ())):
                if meta["status"] not in states.READY_STATES:
                    on_message(meta)
            if key in latest and (meta := self.decode_result(latest[key]))["status"] in states.READY_STATES:
                self._progress.finish(key, latest[key])
                on_message(meta)

    # ---- chords: Celery runs the callback when `incr` returns how many results the group has

    def _chord(self, key: str) -> Chord:
        return Chord(
            self._call_with_retry,
            self._read,
            self._put,
            self._remove,
            key,
            self.chord_expires,
            self._chord_result_expires,
        )

    def _apply_chord_incr(self, header_result_args: Any, body: Any, **kwargs: Any) -> Any:
        group_id, results = header_result_args
        self._chord(self.get_key_for_chord(group_id)).start(len(results))
        return super()._apply_chord_incr(header_result_args, body, **kwargs)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of tasks. Celery calls this when it sends the last one."""
        if self.implements_incr:
            self._chord(self.get_key_for_chord(group_id)).set_size(chord_size)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        """Count a member of a chord, however often it is delivered. The last member sends the callback."""
        if not (self.implements_incr and request.group):
            return

        chord = self._chord(self.get_key_for_chord(request.group))
        delivery = _Delivery(request, chord)
        token = _delivery.set(delivery)
        try:
            delivery.is_repeat = not chord.mark(request.id)
            if not (delivery.is_repeat and chord.is_finished()):
                super().on_chord_part_return(request, state, result, **kwargs)
        except (ChordError, QuorumError) as error:
            if chord.has_claim or self._claim(chord):
                self.chord_error_from_stack(maybe_signature(request.chord, app=self.app), error)
        finally:
            _delivery.reset(token)

        if chord.has_claim:
            chord.finish()

    def incr(self, key: str) -> int:
        """Count the current delivery. Returns the size of the chord only to the worker that must finish it."""
        delivery = _delivery.get()
        if delivery is None:
            return self._chord(key).count(is_repeat=False)[0]

        header = self.app.GroupResult.restore(delivery.request.group, backend=self)
        size = delivery.request.chord.get("chord_size") or len(header)
        members, repeats = delivery.chord.count(is_repeat=delivery.is_repeat)
        is_complete = members >= size or (members + repeats >= size and header.ready())
        return size if is_complete and self._claim(delivery.chord) else size - 1

    def _claim(self, chord: Chord) -> bool:
        return chord.claim(_SEND_SECONDS + (self.app.conf.result_chord_join_timeout or 0))

    def restore_group(self, group_id: str, cache: bool = True) -> Any:
        """Return a saved `GroupResult`. A chord's header is read once per delivery: it may be large."""
        delivery = _delivery.get()
        if delivery is None or delivery.request.group != group_id:
            return super().restore_group(group_id, cache)

        if delivery.header is None:
            delivery.header = super().restore_group(group_id, cache)
        return delivery.header

    def chord_error_from_stack(self, callback: Any, exc: BaseException | None = None) -> Any:
        """Fail a chord's callback, unless the chord's state is missing because another worker has finished it."""
        delivery = _delivery.get()
        if delivery is not None and delivery.chord.is_claimed_by_another():
            return None
        return super().chord_error_from_stack(callback, exc)

    # ---- other methods that Celery calls

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL of the backend, for logs."""
        return self.url if include_password else _core.mask_urls(self.url)

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {"url": self.url, "expires": self.expires, **(kwargs or {})})
