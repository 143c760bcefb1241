"""Django in one file: all workers of gunicorn share results, pages and sessions.

    pip install gunicorn 'distributed-consistent-cache[django,local]'
    gunicorn --workers 4 site_app:application

Ask for http://127.0.0.1:8000/ada twice: whichever worker answers, the second answer comes from the cache.
"""

import os
import time
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    SECRET_KEY=os.environ.get("SECRET_KEY", "for a look"),
    CACHES={
        "default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": "local:django-example"}
    },
)


def report(user: str) -> dict[str, Any]:
    """A slow query. With `get_or_set`, one worker runs it, and the others wait for its result."""
    time.sleep(0.1)
    return {"user": user, "made_by": os.getpid()}


def answer(_: HttpRequest, user: str) -> JsonResponse:
    """Answer a request."""
    found = cache.get_or_set(f"report:{user}", lambda: report(user), 300)
    return JsonResponse({"answered_by": os.getpid(), "report": found})


urlpatterns = [path("<user>", answer)]
application = get_wsgi_application()
