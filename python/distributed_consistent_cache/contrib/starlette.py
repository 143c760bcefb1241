"""Responses of an ASGI app, kept by the rules in `_http.py`.

    app.add_middleware(CacheMiddleware, cache=cache)        keeps what says `Cache-Control: max-age=60`, for a minute

request  ->  its page is there  . . . . . . . . . . . . . . . . . . . . . . . . ->  it is the answer, or 304
         ->  a miss: the first of many calls the app  ->  a page to keep  . . . ->  the answer of all who wait
                                                      ->  not to be kept  . . . ->  each calls the app
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from .._compute.async_driver import AsyncDriver
from .._compute.get_or_compute import resolve, unwrap
from .._compute.policy import Policy, tag_stamp
from .._core import Cache, CacheError
from ..aio import AsyncCache
from ._http import Page, Request
from ._shared import Shared

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, MutableMapping

    Message: TypeAlias = MutableMapping[str, Any]
    Receive: TypeAlias = Callable[[], Awaitable[Message]]
    Send: TypeAlias = Callable[[Message], Awaitable[None]]
    App: TypeAlias = Callable[[Message, Receive, Send], Awaitable[None]]

_Result = TypeVar("_Result")

# With these an app has the server send what is not seen here.
_ELSEWHERE: Final = {"http.response.pathsend", "http.response.zerocopysend", "http.response.trailers"}
# Nobody waits for a page that was not to be kept so many seconds ago; of so many pages this is known.
_NOT_KEPT_SECONDS: Final = 60.0
_NOT_KEPT_MAX: Final = 10_000


class CacheMiddleware:
    """Keeps the responses of an app that say for how long.

    cache: a `Cache` or an `AsyncCache`. body_max: bytes; longer responses are
    not kept. A cache that cannot answer fails no request: `failures` counts
    such calls by the kind of error.
    """

    def __init__(self, app: App, cache: Cache[Any] | AsyncCache[Any], *, body_max: int = 1_048_576) -> None:
        self.app, self.cache = app, cache if isinstance(cache, AsyncCache) else AsyncCache(cache)
        self._body_max, self._turns = body_max, _Turns(self.cache)
        # It makes no cache: it counts and logs.
        self._shared = Shared("", {})
        self.failures = self._shared.failures
        # Until when nobody waits for what these keys would have.
        self._not_kept: dict[str, float] = {}

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        request = Request(scope)
        if not request.may_be_answered:
            hear = partial(self._forget, request.path, send) if request.is_change else send
            await self.app(scope, receive, hear)
            return
        key, page = await self._look(request)
        if page is not None and "no-cache" not in request.wants:
            await _respond(page, request, send, is_new=False)
        elif "only-if-cached" in request.wants:
            await _send(send, 504, [(b"content-length", b"0")], b"")
        elif request.method == "HEAD":
            # It has no body that others could have.
            await self.app(scope, receive, send)
        else:
            await self._ask_app(key, _Call(self.app, scope, receive, send, request, self._body_max), request, send)

    async def _look(self, request: Request) -> tuple[str, Page | None]:
        """Return the page for a request, if there is one, and its key."""
        page = await self._get(request.key)
        if page is None or request.suits(page):
            return request.key, page
        key = request.key_beside(page)
        page = await self._get(key)
        return key, page if page is not None and request.suits(page) else None

    async def _get(self, key: str) -> Page | None:
        found = await self._asked(self.cache.get(key))
        return None if found is None or found[1] < 0 else Page(*found[0])

    async def _ask_app(self, key: str, call: _Call, request: Request, send: Send) -> None:
        """Answer with what the app makes, for this request or for another of the same page."""
        try:
            await self._answer(key, call, request, send)
        finally:
            # It may go on after its response.
            if call.task is not None:
                await call.task
        if call.page is not None and call.has_passed_on:
            await self._keep(call.key, call.page, call.as_of)

    async def _answer(self, key: str, call: _Call, request: Request, send: Send) -> None:
        page, asks_itself = None, "no-cache" in request.wants or "authorization" in request.headers
        if not (asks_itself or self._is_not_kept(key)):
            page = await self._turn(key, call)
            if page is not None and not request.suits(page):
                key = request.key_beside(page)
                page = await self._turn(key, call)
        is_new = call.task is not None or page is None or not request.suits(page)
        if is_new:
            page = await self._make(key, call)
        if page is not None:
            await _respond(page, request, send, is_new=is_new)

    def _is_not_kept(self, key: str) -> bool:
        return self._not_kept.get(key, 0.0) > time.monotonic()

    async def _turn(self, key: str, call: _Call) -> Page | None:
        """Return what the first of many makes who miss a page: that may be this call."""

        async def make() -> Page | None:
            # Who waited for another may know by now.
            return None if self._is_not_kept(key) else await self._make(key, call)

        made = await self._asked(resolve(self._turns, key, make, Policy(), None))
        page = unwrap(made)
        return None if page is None else Page(*page)

    async def _make(self, key: str, call: _Call) -> Page | None:
        """Call the app, unless that was done, and keep the page."""
        if call.task is not None:
            return await call.decided
        # First the time, then what the page is made of.
        page = await call.begin(key, self.cache.cache.now())
        if page is not None:
            self._not_kept.pop(key, None)
            await self._keep(key, page, call.as_of)
            return page
        if len(self._not_kept) >= _NOT_KEPT_MAX:
            self._not_kept.clear()
        self._not_kept[key] = time.monotonic() + _NOT_KEPT_SECONDS
        return None

    # ---- what is kept

    async def _keep(self, key: str, page: Page, as_of: int) -> None:
        """Keep a page that was begun then, unless one of its tags was cleared meanwhile."""
        found = [(tag, await self._asked(self._stamp(tag, as_of))) for tag in page.tags]
        stamps = [(tag, stamp) for tag, stamp in found if stamp is not None]
        if len(stamps) == len(found):
            await self._asked(self.cache._put_tagged(key, tuple(page), as_of, page.ttl, stamps))

    async def _stamp(self, tag: str, as_of: int) -> int | None:
        """Return the timestamp of a tag's entry, which a clear replaces; None if it was cleared since."""
        is_cleared, timestamp = await tag_stamp(self._turns, tag)
        return None if timestamp < 0 or (is_cleared and timestamp >= as_of) else timestamp

    async def _forget(self, path: str, send: Send, message: Message) -> None:
        """Send what the app answers to a change; first forget the pages of its path."""
        if message["type"] == "http.response.start" and message["status"] < 400:
            await self._asked(self.cache.clear_tag(path))
        await send(message)

    async def _asked(self, answer: Coroutine[Any, Any, _Result]) -> _Result | None:
        """Return what the cache answers, or None if it cannot."""
        try:
            return await answer
        except CacheError as error:
            self._shared.failed(error)
            return None


class _Turns(AsyncDriver):
    """The cache as who computes a page sees it. The page was put by then, with a ttl of its own."""

    async def put(self, key: str, value: Any, timestamp: int, ttl: float | None) -> bool:
        """See `Driver`."""
        return True


class _Call:
    """One call of the app.

    What may be kept is held back until it is whole. What is not to be kept
    passes on as it comes, and so does what does not say how long it is.
    """

    def __init__(self, app: App, scope: Message, receive: Receive, send: Send, request: Request, body_max: int) -> None:
        extensions = {name: what for name, what in (scope.get("extensions") or {}).items() if name not in _ELSEWHERE}
        self._call_app = partial(app, {**scope, "extensions": extensions}, receive, self._hear)
        self._send, self._request, self._body_max = send, request, body_max
        self._draft: Page | None = None
        self._body = bytearray()
        # What is held back, and whether more may be.
        self._held: list[Message] = []
        self._holds = True
        self.decided: asyncio.Future[Page | None] = asyncio.get_running_loop().create_future()
        self.key, self.as_of = "", 0
        self.page: Page | None = None
        self.task: asyncio.Task[None] | None = None

    @property
    def has_passed_on(self) -> bool:
        """Whether it was no answer for others: its page was whole when the visitor had it."""
        return not self._holds

    async def begin(self, key: str, as_of: int) -> Page | None:
        """Return the page when it is whole; or None, as soon as the response passes on or there is none."""
        self.key, self.as_of = key, as_of
        # The app may go on after its response.
        self.task = asyncio.create_task(self._run())
        try:
            return await self.decided
        except asyncio.CancelledError:
            self.task.cancel()
            raise

    async def _run(self) -> None:
        try:
            await self._call_app()
        finally:
            self._decide(None)

    def _decide(self, page: Page | None) -> None:
        if not self.decided.done():
            self.decided.set_result(page)

    async def _hear(self, message: Message) -> None:
        """Take what the app sends."""
        if message["type"] == "http.response.start":
            message["headers"] = headers = list(message.get("headers", ()))
            draft = self._request.draft(message["status"], headers)
            self._draft = None if draft is None or (draft.length or 0) > self._body_max else draft
            self._holds = self._draft is not None
        elif message["type"] != "http.response.body":
            await self._send(message)
            return
        elif self._draft is not None:
            self._take(self._draft, message)
        self._held.append(message)
        if not self._holds:
            self._decide(None)
            held, self._held = self._held, []
            for each in held:
                await self._send(each)
        elif self.page is not None:
            self._decide(self.page)

    def _take(self, draft: Page, message: Message) -> None:
        self._body += message.get("body", b"")
        if len(self._body) > self._body_max:
            self._draft, self._holds = None, False
        elif not message.get("more_body", False):
            self.page = draft.whole(bytes(self._body))
        elif draft.length is None:
            self._holds = False


async def _respond(page: Page, request: Request, send: Send, *, is_new: bool) -> None:
    """Send a page, or say that the visitor has it."""
    status, headers, body = page.status, page.headers, page.body
    if request.has(page):
        status, body = 304, b""
        headers = [(name, value) for name, value in headers if not name.lower().startswith(b"content-")]
    if not is_new or page.age():
        headers = [*headers, (b"age", str(page.age()).encode())]
    await _send(send, status, headers, b"" if request.method == "HEAD" else body)


async def _send(send: Send, status: int, headers: list[tuple[bytes, bytes]], body: bytes) -> None:
    # A copy: a middleware further out may add this visitor's cookie to the list.
    await send({"type": "http.response.start", "status": status, "headers": list(headers)})
    await send({"type": "http.response.body", "body": body})
