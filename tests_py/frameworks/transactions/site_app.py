"""A Django site that keeps sessions, a throttle, a lock and a code in its cache. `test_site.py` serves it."""

import os

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application

from .databases import READ, WRITE, django_settings

CACHES = {
    "ours": {
        "BACKEND": "distributed_consistent_cache.contrib.django.Cache",
        "OPTIONS": {"track_transactions": True, "timeout": 30},
    },
    "redis": {"BACKEND": "django.core.cache.backends.redis.RedisCache"},
}
settings.configure(
    SECRET_KEY="of tests",
    ALLOWED_HOSTS=["site"],
    ROOT_URLCONF=__name__,
    LOGGING_CONFIG=None,
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    DATABASES={"default": django_settings("read_committed", os.environ["DATABASE_PORT"]) | {"ATOMIC_REQUESTS": True}},
    CACHES={"default": CACHES[os.environ["CACHE_BACKEND"]] | {"LOCATION": os.environ["CACHE_URL"]}},
)
django.setup()

from django.core.cache import cache  # noqa: E402 - these need the settings
from django.db import connection  # noqa: E402
from django.http import Http404, HttpResponse  # noqa: E402
from django.urls import path  # noqa: E402
from rest_framework.exceptions import ValidationError  # noqa: E402
from rest_framework.response import Response  # noqa: E402
from rest_framework.throttling import AnonRateThrottle  # noqa: E402
from rest_framework.views import APIView  # noqa: E402


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


class Throttle(AnonRateThrottle):
    rate = "3/hour"


class Login(APIView):
    authentication_classes, throttle_classes = (), (Throttle,)

    def post(self, request):
        run(WRITE)
        if request.data["password"] != "right":
            raise ValidationError("wrong password")
        request.session.cycle_key()
        request.session["user"] = request.data["user"]
        return Response("welcome")


def visit(request, ending):
    """Save the session inside the transaction, and then end as asked."""
    run(READ)
    request.session["visits"] = request.session.get("visits", 0) + 1
    request.session.save()
    run(WRITE)
    if ending == "missing":
        raise Http404
    if ending == "broken":
        raise RuntimeError
    return HttpResponse(f"{request.session.get('user')} {request.session['visits']}")


def logout(request):
    run(WRITE)
    request.session.flush()
    return HttpResponse()


def code(request, value):
    run(WRITE)
    old = cache.get("code")
    cache.delete("code")
    cache.set("code", value)
    return HttpResponse(str(old))


def job(request, ending):
    """Work under a lock. The answer is the number of holders at that time, or 0 if the lock was taken."""
    if not cache.add("lock", "held", 600):
        return HttpResponse("0")
    cache.add("holders", 0)
    holders = cache.incr("holders")
    run("INSERT INTO jobs VALUES (1); SELECT pg_sleep(0.02)")
    holders = max(holders, cache.decr("holders") + 1)
    cache.delete("lock")
    # The next holder begins before this commit.
    run("SELECT pg_sleep(0.01)")
    if ending == "missing" and holders == 1:
        raise Http404
    return HttpResponse(str(holders))


urlpatterns = [
    path("login", Login.as_view()),
    path("visit/<ending>", visit),
    path("logout", logout),
    path("code/<value>", code),
    path("job/<ending>", job),
    path("worker", lambda _: HttpResponse(str(os.getpid()))),
]
application = get_wsgi_application()
