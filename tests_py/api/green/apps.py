"""A Django site and a Celery application whose work misses one key at once."""

import os
import time

import celery
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from distributed_consistent_cache import Cache

URL = os.environ["CACHE_URL"]
CALLERS = 20


def once_all_have_arrived(arrived):
    """Return only if the other callers of this process run meanwhile."""
    until = time.monotonic() + 60
    while arrived() < CALLERS:
        assert time.monotonic() < until, "the other callers are blocked"
        time.sleep(0.01)
    return f"computed in {time.time_ns()}"


def page(request):
    cache.incr("arrived", ignore_key_check=True)
    return HttpResponse(cache.get_or_set("page", lambda: once_all_have_arrived(lambda: cache.get("arrived"))))


urlpatterns = [path("", page)]
settings.configure(
    SECRET_KEY="of tests",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    CACHES={
        "default": {
            "BACKEND": "distributed_consistent_cache.contrib.django.Cache",
            "LOCATION": URL,
            "OPTIONS": {"timeout": 30},
        }
    },
)
site = get_wsgi_application()

tasks = celery.Celery(broker=URL.replace("unix://", "redis+socket://"))
shared = Cache.connect(URL, prefix="tasks:", timeout=30)


@tasks.task(name="work")
def work(number):
    shared.incr("arrived")
    value = shared.get_or_compute("value", lambda: once_all_have_arrived(lambda: shared.get("arrived")[0]), ttl=60)
    shared.put(f"result:{number}", value)
