"""ASGI middleware that caches responses by the rules of HTTP caching, which `_http.py` implements.

    app.add_middleware(CacheMiddleware, cache=cache)      # stores `Cache-Control: max-age=60` for a minute

A hit is answered with the stored page, or with 304. Concurrent misses are coalesced: the first calls the app, and the
others get its response. If that response is not cacheable, each of them calls the app itself. `_http_coalescing.py`
decides which requests take part.

A page with `stale-if-error` is kept that much longer. It is sent when the app fails, unless it was invalidated, or a
later response has withdrawn it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from ..._backends.shared import TTL_MAX_SECONDS, Shared, check_flag
from ..._base.text import quoted
from ..._compute.bypass import is_bypassed
from ..._compute.dependencies import recording
from ..._compute.fills import Fills, remove_older
from ..._compute.get_or_compute import resolve
from ..._compute.policy import Policy
from ..._core import Cache, CacheError, _FactoryScope, _parse_setting, _StatsOps
from ..._drivers.async_driver import AsyncDriver
from ..._drivers.event_loop import running_loop
from ..._drivers.runner import Raised, run_async
from ..._runtime.threads import log_raised
from ...aio import AsyncCache
from ._http import ERROR_STATUSES, REFUSAL_STATUSES, Page, Request, by_name, not_modified_headers
from ._http_coalescing import Coalescing
from ._http_credentials import parse_header_names

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, MutableMapping

    Message: TypeAlias = MutableMapping[str, Any]
    Receive: TypeAlias = Callable[[], Awaitable[Message]]
    Send: TypeAlias = Callable[[Message], Awaitable[None]]
    App: TypeAlias = Callable[[Message, Receive, Send], Awaitable[None]]

_Result = TypeVar("_Result")

# With these extensions, the app could send data that the middleware does not see.
_BYPASS_EXTENSIONS: Final = {"http.response.pathsend", "http.response.zerocopysend", "http.response.trailers"}
_BODY_BYTES_MAX: Final = 1_048_576

# This policy only coalesces misses: its TTL of 0 stores nothing. `_store` stores the page, with its own TTL and tags.
_COALESCE_ONLY: Final = Policy(
    ttl=lambda _: 0, inherit=False, is_page_fresh=lambda page: Page(*page).is_fresh(time.time())
)
_STORE: Final = Policy(ttl=lambda page: min(max(0.0, Page(*page).usable_until() - time.time()), TTL_MAX_SECONDS))


class CacheMiddleware:
    """Caches the responses of an app that have an explicit expiry time.

    cache: a `Cache` or an `AsyncCache`. body_max: bytes; longer responses are not stored. inherit: with True, whatever
    invalidates a result that the app has used from this cache also invalidates the page. An unavailable cache fails no
    request: `failures` counts such calls by error type.

    A request with credentials shares no page with other clients unless the response has `Cache-Control: public`. Each
    header counts as one, except the usual ones of browsers, proxies and tracers. credential_headers: those among them
    that your app checks too, such as `X-Forwarded-For`.

    Concurrent misses of a page call the app once. A request with credentials takes part only if this worker has seen a
    public page at its URL, and one with `Authorization` never does.

    fresh_requests: with True, each HTTP request runs in `cache.fresh()`, so it sees every earlier write.

    Workers with different `credential_headers` share no pages. The cache's serializer must accept bytes.

    It supports `Vary`, `HEAD`, `If-None-Match` and `If-Modified-Since`, and adds a missing `ETag`. A request with
    `no-cache` refreshes the page, and one with `only-if-cached` gets the page or a 504. Other age directives in
    requests are ignored. An expired page is rendered again, not revalidated. If the app answers a `HEAD` with another
    `ETag`, `Last-Modified` or `Content-Length`, the page is deleted.

    With `stale-if-error=600`, a page is kept ten minutes longer. It is then sent in place of an exception or a 500,
    502, 503 or 504, unless it was invalidated or has `must-revalidate`. Each request still tries the app, and can ask
    for a shorter time. With `max-age=0`, the page is used only for errors. It is deleted when the app answers with a
    redirect, 401 to 404, 410, 451 or content that cannot be stored.

    A response is not stored if it has `private`, `no-store`, `no-cache`, `Set-Cookie` or `Vary: *`, is incomplete, or
    was invalidated while it was rendered. Requests with a body, `Range` or `no-store` bypass the cache.

    Responses of known length are buffered. Streaming responses pass through, and are stored when they end. A hit has no
    `scope["route"]`.
    """

    def __init__(
        self,
        app: App,
        cache: Cache[Any] | AsyncCache[Any],
        *,
        body_max: int = _BODY_BYTES_MAX,
        inherit: bool = True,
        credential_headers: str | Iterable[str] = (),
        fresh_requests: bool = True,
    ) -> None:
        self.app = app
        self.cache = cache if isinstance(cache, AsyncCache) else AsyncCache(cache)
        self._driver = AsyncDriver(self.cache.cache)
        self._body_max = _parse_setting("body_max", body_max, default=_BODY_BYTES_MAX)
        self._inherit = _parse_setting("inherit", inherit, default=True)
        self._credential_headers = parse_header_names(credential_headers)
        self._has_fresh_requests = check_flag("fresh_requests", fresh_requests)
        # Used only to count and log failures; it creates no cache.
        self._shared = Shared("", {})
        self.failures = self._shared.failures
        self._coalescing = Coalescing()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if scope["type"] != "http":
            await self.app(scope, receive, send)
        elif self._has_fresh_requests:
            with self.cache.fresh():
                await self._handle(scope, receive, send)
        else:
            await self._handle(scope, receive, send)

    async def _handle(self, scope: Message, receive: Receive, send: Send) -> None:
        request = Request(scope, self._credential_headers)
        if request.is_unsafe:
            await self.app(scope, receive, partial(self._send_and_invalidate, request.path, send))
        elif request.method not in {"GET", "HEAD"} or request.has_body or is_bypassed(self.cache.cache):
            await self.app(scope, receive, send)
        elif request.is_cacheable:
            await self._handle_cacheable(request, scope, receive, send)
        else:
            await self._call_and_withdraw(request, None, scope, receive, send)

    async def _handle_cacheable(self, request: Request, scope: Message, receive: Receive, send: Send) -> None:
        stored = await self._lookup(request)
        page = stored.page
        if page is not None:
            self._coalescing.note_page(request, page)

        if page is not None and page.is_fresh(time.time()) and "no-cache" not in request.cache_control:
            await _send_stored(page, request, send)
        elif "only-if-cached" in request.cache_control:
            await _send(send, 504, [(b"content-length", b"0")], b"")
        elif page is None or page.usable_until() == page.stale_at:
            await self._miss(stored, request, scope, receive, send)
        else:
            guard = _StaleIfError(request, send, self._lookup)
            await guard.run(self._miss(stored, request, scope, receive, guard.send))

    async def _miss(self, stored: _Stored, request: Request, scope: Message, receive: Receive, send: Send) -> None:
        app = partial(self._call_and_withdraw, request, stored) if stored.by_key else self.app
        if request.method == "HEAD":
            # The response has no body that other requests could use.
            await app(scope, receive, send)
            return

        if stored.page is not None and not stored.page.is_fresh(stored.page.made_at):
            self._coalescing.note_unshared(stored.key, request)
        call = _AppCall(app, scope, receive, send, request, self._body_max)
        await self._call_app(stored.key, call, request, send)

    async def _lookup(self, request: Request) -> _Stored:
        """Read the pages of a request's URL."""
        first = await self._get(request.key)
        if first is None:
            return _Stored(request.key, None, {})
        if request.matches(first):
            return _Stored(request.key, first, {request.key: first})

        # Take this read out of the statistics. The request is counted once, by the read of its own variant below.
        with contextlib.suppress(CacheError):
            _StatsOps.undo_get(self.cache.cache, request.key, is_hit=True)
        key = request.variant_key(first)
        page = await self._get(key)
        if page is None or not request.matches(page):
            return _Stored(key, None, {request.key: first})
        return _Stored(key, page, {request.key: first, key: page})

    async def _get(self, key: str) -> Page | None:
        found = await self._or_none(self.cache.get(key))
        if found is None:
            return None

        fields, timestamp = found
        if timestamp < 0:
            return None

        page = Page(*fields)
        now = time.time()
        return page if page.is_fresh(now) or now < page.usable_until() else None

    async def _call_app(self, key: str, call: _AppCall, request: Request, send: Send) -> None:
        """Respond with the app's response to this request, or to a concurrent one for the same page."""
        try:
            await self._respond(key, call, request, send)
        finally:
            # The app may keep running after its response.
            if call.task is not None:
                await call.task

        # Store a streamed page only after the app has returned. After an error, an inner middleware may end a partial
        # body normally, and raise only then.
        if call.page is not None and call.was_streamed:
            await self._or_none(self._store_late(call, call.page))

    async def _respond(self, key: str, call: _AppCall, request: Request, send: Send) -> None:
        page = None
        if "no-cache" not in request.cache_control and self._coalescing.applies(key, request):
            page = await self._coalesce(key, call)
            if page is not None and not request.matches(page):
                key = request.variant_key(page)
                page = await self._coalesce(key, call) if self._coalescing.applies(key, request) else None

        if call.task is None and page is not None and request.matches(page):
            await _send_stored(page, request, send)
        elif (page := await self._generate(key, call)) is not None:
            await _send_new(page, call.headers, request, send)

    async def _coalesce(self, key: str, call: _AppCall) -> Page | None:
        """Return the page that the first of several concurrent misses produces, which may be this call."""

        async def generate() -> Page | None:
            # The request that this one waited for may have found the page uncacheable.
            return await self._generate(key, call) if self._coalescing.applies(key, call.request) else None

        async def coalesce() -> tuple[Any]:
            # `resolve` returns the app's exception as a `Raised`, so `_or_none` catches only the cache's own errors.
            # The tuple keeps `run_async` from raising that exception, which is raised below.
            return (await self._or_none(resolve(self._driver, key, generate, _COALESCE_ONLY, None)),)

        (result,) = await run_async(coalesce())
        if type(result) is Raised:
            raise result.error
        if result is None:
            return None

        page = Page(*result)
        self._coalescing.note_page(call.request, page)
        # The entry's TTL is not enough: it starts when the write arrives, and follows the server's clock.
        return page if page.is_fresh(time.time()) else None

    async def _generate(self, key: str, call: _AppCall) -> Page | None:
        """Call the app unless this request already has, and store the page."""
        if call.task is not None:
            return await call.outcome

        # Take the timestamp before the app reads its data, so that any later invalidation wins.
        call.key = key
        call.as_of = self.cache.cache.now()

        scope = _FactoryScope(self.cache.cache, inherits=self._inherit)
        async with Fills(self._driver, _STORE, [key], scope=scope) as fills:
            # Opening a guarded fill costs a write. Skip it if such a request has lately got an uncacheable response. If
            # this response is cacheable after all, `_store_late` stores it.
            is_guarded = not self._coalescing.was_unshared(key, call.request)
            if is_guarded:
                # A lease makes other processes wait for this response, so take one only if they could share it.
                await self._or_none(fills.begin(None if self._coalescing.applies(key, call.request) else 0.0))

            page = await call.begin(scope)
            self._note_response(call, page)
            if page is not None:
                await self._or_none(self._store(call, page, fills) if is_guarded else self._store_late(call, page))
            return page

    def _note_response(self, call: _AppCall, page: Page | None) -> None:
        # An error or a 304 does not show whether the URL is public.
        if page is not None or (0 < call.status < 500 and call.status != 304):
            self._coalescing.note_page(call.request, page)

        if page is not None and page.is_fresh(time.time()):
            self._coalescing.note_shared(call.key, call.request)
        else:
            self._coalescing.note_unshared(call.key, call.request)

    # ---- storing and invalidating pages

    async def _store(self, call: _AppCall, page: Page, fills: Fills) -> None:
        """Store a page, unless it is stale, or its key, a tag or a result in it was invalidated meanwhile."""
        await fills.read_stamps()
        await fills.add_dependencies(page.tags)
        await fills.stage({call.key: tuple(page)})
        await fills.store()

    async def _store_late(self, call: _AppCall, page: Page) -> None:
        """Store a page for which no fill was open while the app ran. It is dropped if invalidated since `as_of`."""
        async with Fills(self._driver, _STORE, [call.key], scope=call.dependencies) as fills:
            fills.since = call.as_of
            await fills.begin()
            await self._store(call, page, fills)

    async def _call_and_withdraw(
        self, request: Request, stored: _Stored | None, scope: Message, receive: Receive, send: Send
    ) -> None:
        """Call the app, and delete the pages that its response withdraws. stored: None if they were not looked up."""
        as_of = self.cache.cache.now()

        async def withdraw_and_send(message: Message) -> None:
            if message["type"] == "http.response.start" and (stored or message["status"] in REFUSAL_STATUSES):
                message["headers"] = list(message.get("headers", ()))
                keys = _withdrawn_keys(request, stored or await self._lookup(request), message)
                await remove_older(self._driver, dict.fromkeys(keys, as_of))
            await send(message)

        await self.app(scope, receive, withdraw_and_send)

    async def _send_and_invalidate(self, path: str, send: Send, message: Message) -> None:
        """Send the response to an unsafe request. If it succeeded, first invalidate the pages of its path."""
        if message["type"] == "http.response.start" and message["status"] < 400:
            await self._or_none(self.cache.clear_tag(path))
        await send(message)

    async def _or_none(self, cache_call: Coroutine[Any, Any, _Result]) -> _Result | None:
        """Await a cache call. Returns None, and records the failure, if the cache fails."""
        try:
            return await cache_call
        except CacheError as error:
            self._shared.record_failure(error)
            return None


class _Stored(NamedTuple):
    """The stored pages of a URL that are fresh, or usable after an error."""

    # The key for the request, and the page that matches the request.
    key: str
    page: Page | None
    # All usable pages that were read: `page`, and the one under the URL's own key, whose Vary leads to the variants.
    by_key: dict[str, Page]


def _withdrawn_keys(request: Request, stored: _Stored, start: Message) -> list[str]:
    """Return the keys to delete, given the first message of the app's response."""
    now = time.time()
    status = start["status"]
    keys = [key for key, page in stored.by_key.items() if request.withdraws(page, status, now)]

    has_no_body = status == 304 or (request.method == "HEAD" and stored.key in keys)
    if has_no_body and stored.page is not None and stored.page.is_outdated_by(status, start["headers"]):
        return list({*keys, stored.key})

    if keys and request.is_cacheable and request.draft(status, start["headers"], now, now) is not None:
        # The response is cacheable, so this request's page need not be deleted. A GET is about to overwrite it, and a
        # HEAD with the same status shows that it is still valid.
        is_kept = request.method == "GET" or (stored.page is not None and stored.page.status == status)
        return [key for key in keys if not (is_kept and key == stored.key)]
    return keys


class _StaleIfError:
    """Sends a stored page in place of the app's error."""

    def __init__(self, request: Request, send: Send, lookup: Callable[[Request], Awaitable[_Stored]]) -> None:
        self._request = request
        self._send = send
        self._lookup = lookup
        self._has_started = False
        self._is_replaced = False

    async def run(self, response: Awaitable[None]) -> None:
        """Await a response that uses `send`."""
        try:
            await response
        except Exception:
            if not self._has_started:
                await self._replace()
            if not self._is_replaced:
                raise
            log_raised(f"the app raised for {quoted(self._request.path)}; the stale page was sent")

    async def send(self, message: Message) -> None:
        """Pass a message on, unless it is part of an error that is replaced."""
        if message["type"] == "http.response.start":
            self._has_started = True
            if message["status"] in ERROR_STATUSES:
                await self._replace()
        if not self._is_replaced:
            await self._send(message)

    async def _replace(self) -> None:
        # The page may have been invalidated while the app ran.
        page = (await self._lookup(self._request)).page
        if page is not None and self._request.accepts_on_error(page, time.time()):
            self._is_replaced = True
            await _send_stored(page, self._request, self._send)


class _AppCall:
    """One call of the app.

    A cacheable response is buffered until it is complete. An uncacheable response, or one of unknown length, is
    streamed to the client.
    """

    dependencies: _FactoryScope

    def __init__(self, app: App, scope: Message, receive: Receive, send: Send, request: Request, body_max: int) -> None:
        self._app = app
        self._scope = scope
        self._receive = receive
        self._send = send
        self.request = request
        self._body_max = body_max
        self._requested_at = 0.0
        self._is_disconnected = False

        # The status and headers as the app sent them.
        self.status = 0
        self.headers: list[tuple[bytes, bytes]] = []
        self._draft: Page | None = None
        self._body = bytearray()
        # The buffered messages, and whether buffering continues.
        self._buffered: list[Message] = []
        self._is_buffering = True

        self.outcome: asyncio.Future[Page | None] = running_loop().create_future()
        self.key = ""
        self.as_of = 0
        self.page: Page | None = None
        self.task: asyncio.Task[None] | None = None

    @property
    def was_streamed(self) -> bool:
        """Whether the response was streamed, so that its page was complete too late for waiting requests."""
        return not self._is_buffering

    async def begin(self, dependencies: _FactoryScope) -> Page | None:
        """Start the app. Returns the complete page, or None as soon as the response is streamed or there is none."""
        self.dependencies = dependencies
        self._requested_at = time.time()

        # The app may keep running after its response.
        self.task = asyncio.create_task(self._run())
        try:
            return await self.outcome
        except asyncio.CancelledError:
            self.task.cancel()
            raise

    async def _run(self) -> None:
        try:
            with _without_bypass_extensions(self._scope), recording(self.dependencies):
                await self._app(self._scope, self._on_receive, self._on_message)
            if self.page is None:
                # Either the response is uncacheable and nothing is buffered, or the app has returned before finishing
                # it. In that case send the buffered part, so that the ASGI server sees an incomplete response.
                await self._flush()
        finally:
            self._set_outcome(None)

    def _set_outcome(self, page: Page | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(page)

    async def _on_receive(self) -> Message:
        message = await self._receive()
        self._is_disconnected |= message["type"] == "http.disconnect"
        self.request.has_body |= bool(message.get("body"))
        return message

    async def _on_message(self, message: Message) -> None:
        """Handle a message that the app sends."""
        if message["type"] == "http.response.start":
            self.status = message["status"]
            message["headers"] = self.headers = list(message.get("headers", ()))
            draft = self.request.draft(message["status"], self.headers, self._requested_at, time.time())
            self._draft = None if draft is None or (draft.length or 0) > self._body_max else draft
            self._is_buffering = self._draft is not None
        elif message["type"] != "http.response.body":
            await self._send(message)
            return
        elif self._draft is not None:
            self._append_body(self._draft, message)

        self._buffered.append(message)
        if not self._is_buffering:
            self._set_outcome(None)
            await self._flush()
        elif self.page is not None:
            self._set_outcome(self.page)

    async def _flush(self) -> None:
        buffered = self._buffered
        self._buffered = []
        for message in buffered:
            await self._send(message)

    def _append_body(self, draft: Page, message: Message) -> None:
        """Add a part of the body to the draft. The last part makes it a page, if the body is complete."""
        self._body += message.get("body", b"")
        length = draft.length
        is_last = not message.get("more_body", False)

        # Without a length, a body that the app cut short when its client left looks complete.
        is_complete = not self._is_disconnected if length is None else len(self._body) == length
        if len(self._body) > self._body_max or (is_last and not is_complete):
            self._draft = None
            self._is_buffering = False
            return

        if is_last:
            self.page = draft.with_body(bytes(self._body))
        # Stream a response of unknown length, unless it is a 204 or its whole body is in this message. An empty body
        # may be a stream that failed before its first part, so it counts as streamed too. `_call_app` then stores the
        # page only if the app does not raise.
        if length is None and draft.status != 204 and not (is_last and self._body):
            self._is_buffering = False


@contextmanager
def _without_bypass_extensions(scope: Message) -> Iterator[None]:
    """Hide the bypass extensions. The scope is not copied: outer middleware reads `route` and the like from it."""
    offered = scope.get("extensions") or {}
    if _BYPASS_EXTENSIONS.isdisjoint(offered):
        yield
        return

    scope["extensions"] = {name: options for name, options in offered.items() if name not in _BYPASS_EXTENSIONS}
    try:
        yield
    finally:
        scope["extensions"] = offered


async def _send_stored(page: Page, request: Request, send: Send) -> None:
    """Send a page that was made for another request, or 304 if the client already has it."""
    now = time.time()
    headers = [*page.headers, (b"age", str(page.age(now)).encode())]
    if request.has(page, now):
        await _send(send, 304, not_modified_headers(headers), b"")
    else:
        await _send(send, page.status, headers, b"" if request.method == "HEAD" else page.body)


async def _send_new(page: Page, headers: list[tuple[bytes, bytes]], request: Request, send: Send) -> None:
    """Send the page that the app made for this request, with the app's own headers and the page's ETag."""
    if "etag" not in by_name(headers):
        headers = [*headers, *(header for header in page.headers if header[0] == b"etag")]

    # The app has seen If-Modified-Since, but it cannot match an ETag that was added here.
    if request.has_etag_of(page):
        await _send(send, 304, not_modified_headers(headers), b"")
    else:
        await _send(send, page.status, headers, page.body)


async def _send(send: Send, status: int, headers: list[tuple[bytes, bytes]], body: bytes) -> None:
    # Copy the list: an outer middleware may append this client's cookie to it.
    await send({"type": "http.response.start", "status": status, "headers": list(headers)})
    await send({"type": "http.response.body", "body": body})
