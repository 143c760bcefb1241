"""A worker of a Django site with cached sessions, a rate limit, a lock and Celery results. `test_journey.py` runs it.

It serves its visitor without pause. For each line of input, it checks all that it has stored, and prints its faults.
Its state is in a file, so the worker of the next deployment goes on from there.
"""

import json
import re
import select
import sys
from pathlib import Path

import django
from celery import Celery
from django.conf import settings
from django.core.cache import cache
from django.http import JsonResponse
from django.test import Client
from django.urls import path

HOUR = 3600
READS = 1000


def visit(request, name):
    request.session["visits"] = request.session.get("visits", 0) + 1
    # As django-ratelimit counts.
    rate = 1 if cache.add(f"rate:{name}", 1, HOUR) else cache.incr(f"rate:{name}")
    with cache.lock("stock", timeout=60):
        assert cache.get_or_set("price", 12, HOUR) == 12
    return JsonResponse({"visits": request.session["visits"], "rate": rate})


urlpatterns = [path("<name>", visit)]


class Visitor:
    def __init__(self, urls, file):
        self.file = file
        self.state = json.loads(file.read_text()) if file.exists() else {"visits": 0, "rate": 0, "tasks": 0}
        with_one_login = re.sub(r"(?<=,)(\w+://)[^@/]*@", r"\1", urls)
        self.results = Celery(backend=f"dccache+{with_one_login}").backend
        self.client = Client()
        self.client.cookies["sessionid"] = self.state.get("session", "")
        self.failed = []
        self.wrong = []

    def step(self):
        counts = self.client.get(f"/{self.file.name}").json()
        for name, count in counts.items():
            # A request that has failed may have counted.
            if not 1 <= count - self.state[name] <= 1 + len(self.failed):
                self.wrong.append(f"{name}: {count} after {self.state[name]}")
        self.state |= counts | {"session": self.client.cookies["sessionid"].value}

        self.keep_notes()

        self.results.store_result(f"{self.file.name}-{self.state['tasks']}", self.state["tasks"], "SUCCESS")
        self.state["tasks"] += 1

    def keep_notes(self):
        """Store a value in a namespace and one under a tag. Those of the key that signs now must stay readable."""
        if self.state.get("signer") != settings.SECRET_KEY:
            self.state |= {"signer": settings.SECRET_KEY, "notes": []}
        note = f"{self.file.name}-note-{self.state['tasks']}"
        cache.cache.namespace("notes").set(note, 1, ttl=HOUR)
        cache.cache.set(note, 1, ttl=HOUR, tags=["notes"])
        self.state["notes"].append(note)

    def report(self):
        self.step()
        keys = [self.results.get_key_for_task(f"{self.file.name}-{number}") for number in range(self.state["tasks"])]
        lost = len(keys) - len(self.results.cache.get_many(keys))
        for place in cache.cache, cache.cache.namespace("notes"):
            lost += len(self.state["notes"]) - len(place.get_many(self.state["notes"]))

        hits = cache.cache.stats().near.hits
        assert {cache.get("price") for _ in range(READS)} == {12}
        local = (cache.cache.stats().near.hits - hits) / READS
        failed = [*self.failed, *cache.failures]
        return {"failed": failed, "wrong": self.wrong, "lost": lost, "local": local, "visits": self.state["visits"]}


def main(urls, file, secret, *fallbacks):
    backend = "distributed_consistent_cache.contrib.django.Cache"
    settings.configure(
        SECRET_KEY=secret,
        SECRET_KEY_FALLBACKS=list(fallbacks),
        ALLOWED_HOSTS=["testserver"],
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        CACHES={"default": {"BACKEND": backend, "LOCATION": urls, "OPTIONS": {"prefix": "shop:"}}},
    )
    django.setup()

    visitor = Visitor(urls, Path(file))
    while True:
        try:
            visitor.step()
        except Exception as error:  # noqa: BLE001 - the report has it
            visitor.failed.append(repr(error))

        if select.select([sys.stdin], [], [], 0.05)[0]:
            is_over = not sys.stdin.readline()
            print(json.dumps(visitor.report()), flush=True)
            if is_over:
                visitor.file.write_text(json.dumps(visitor.state))
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
