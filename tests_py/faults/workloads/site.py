"""A Django site that keeps its sessions and a counter for each visitor in the cache."""

import contextlib
import random
from pathlib import Path
from typing import Any

import django
import redis
from django.conf import settings
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse

from distributed_consistent_cache import CacheError
from faults.history import Log
from faults.workloads import Workload

VISITORS_PER_WORKER = 10
# A request that fails with one of these has lost nothing.
ERRORS = (CacheError, redis.RedisError, OSError)


def view(request: HttpRequest) -> HttpResponse:
    if "login" in request.GET:
        request.session["user"] = "ada"
    elif "user" in request.session:
        request.session.modified = True
    return HttpResponse(request.session.get("user", ""))


class Site(Workload):
    """The options are the alias in `CACHES`. A lost session or counter is recorded as a miss."""

    def connect(self, url: str, options: dict[str, Any]) -> None:
        self.log = Log(Path.cwd().parent, self.name, ERRORS)
        engine = "django.contrib.sessions.backends.cache"
        settings.configure(SECRET_KEY="s" * 50, SESSION_ENGINE=engine, CACHES={"default": {"LOCATION": url, **options}})
        django.setup()
        self._site, self._cookies = SessionMiddleware(view), []
        for visitor in range(self.workers * VISITORS_PER_WORKER):
            self._cookies.append(self._request(None, login="").cookies["sessionid"].value)
            cache.set(f"counter:{visitor}", 1, None)

    def _request(self, cookie: str | None, **query: str) -> HttpResponse:
        request = HttpRequest()
        request.COOKIES["sessionid"], request.GET = cookie, query
        return self._site(request)

    async def work(self, number: int, chance: random.Random) -> None:
        async for _ in self.turns(chance):
            visitor = number * VISITORS_PER_WORKER + chance.randrange(VISITORS_PER_WORKER)
            session, counter = f"session:{visitor}", f"counter:{visitor}"
            # Django raises the suppressed errors for a session that vanishes in a request, and for a missing counter.
            with self.log.call("read", [session]) as outcomes, contextlib.suppress(SessionInterrupted):
                outcomes[session] = {"rank": int(self._request(self._cookies[visitor]).content == b"ada")}
            with self.log.call("read", [counter]) as outcomes, contextlib.suppress(ValueError):
                outcomes[counter] = {"rank": cache.incr(counter)}
