"""A Django site that keeps its sessions and a counter for each visitor in the cache."""

import contextlib
import itertools
import random
import time
from pathlib import Path
from typing import Any

import django
import redis
from django.conf import settings
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import cache, caches
from django.http import HttpRequest, HttpResponse

from distributed_consistent_cache import CacheError
from faults.history import Log
from faults.workloads import Workload

VISITORS_PER_WORKER = 10
BULK_ROWS, WRITES_PER_SECOND = 100_000, 5000
# A request that fails with one of these has lost nothing.
ERRORS = (CacheError, redis.RedisError, OSError)


def view(request: HttpRequest) -> HttpResponse:
    if "login" in request.GET:
        request.session["user"] = "ada"
    elif "user" in request.session:
        request.session.modified = True
    return HttpResponse(request.session.get("user", ""))


class Site(Workload):
    """The options are the alias in `CACHES`. A lost session, cookie or counter is recorded as a miss."""

    def connect(self, url: str, options: dict[str, Any]) -> None:
        self.log = Log(Path.cwd().parent, self.name, ERRORS)
        engine = "django.contrib.sessions.backends.cache"
        aliases = {name: {"LOCATION": url, "KEY_PREFIX": name, **options} for name in ("default", "rows")}
        settings.configure(SECRET_KEY="s" * 50, SESSION_ENGINE=engine, CACHES=aliases)
        django.setup()
        self._site, self._cookies = SessionMiddleware(view), []
        for visitor in range(self.workers * VISITORS_PER_WORKER):
            self._cookies.append(self._request(None, login="").cookies["sessionid"].value)
            cache.set(f"counter:{visitor}", 1, None)

    def _request(self, cookie: str | None, **query: str) -> HttpResponse:
        request = HttpRequest()
        request.COOKIES["sessionid"], request.GET = cookie, query
        return self._site(request)

    def begin_bulk_load(self) -> None:
        self.in_thread(self._store, range(BULK_ROWS))

    def begin_writes(self) -> None:
        def write() -> None:
            began, step = time.monotonic(), WRITES_PER_SECOND // 50
            for first in itertools.count(0, step):
                if self.is_over.wait(began + first / WRITES_PER_SECOND - time.monotonic()):
                    return
                self._store(range(first, first + step))

        self.in_thread(write)

    def _store(self, rows: range) -> None:
        with contextlib.suppress(*ERRORS):
            caches["rows"].set_many({f"row:{row}": row for row in rows})

    async def work(self, number: int, chance: random.Random) -> None:
        async for _ in self.turns(chance):
            visitor = number * VISITORS_PER_WORKER + chance.randrange(VISITORS_PER_WORKER)
            session, cookie, counter = (f"{kind}:{visitor}" for kind in ("session", "cookie", "counter"))
            # Django raises the suppressed errors for a session that vanishes in a request, and for a missing counter.
            with self.log.call("read", [session, cookie]) as outcomes, contextlib.suppress(SessionInterrupted):
                outcomes[cookie] = {"rank": 1}
                response = self._request(self._cookies[visitor])
                outcomes[session] = {"rank": int(response.content == b"ada")}
                if "sessionid" in response.cookies:
                    outcomes[cookie] = {"rank": int(response.cookies["sessionid"].value == self._cookies[visitor])}
            with self.log.call("read", [counter]) as outcomes, contextlib.suppress(ValueError):
                outcomes[counter] = {"rank": cache.incr(counter)}
