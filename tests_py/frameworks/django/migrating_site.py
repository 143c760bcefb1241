"""A worker of a Django site with logins, a throttle and nested cached functions. Used by `test_migration.py`.

Its argument is a JSON object of settings. It evaluates each line of its input, and prints the result as JSON.
"""

import io
import json
import sys
from pathlib import Path

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="the secret key of a test site",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=[
        "django.contrib.contenttypes",
        "django.contrib.auth",
        "distributed_consistent_cache.contrib.django",
    ],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    **json.loads(sys.argv[1]),
)
django.setup()

from django.core.cache import cache  # noqa: E402 - these need the settings
from django.core.management import call_command  # noqa: E402
from django.http import JsonResponse  # noqa: E402
from django.test import Client  # noqa: E402
from django.urls import path  # noqa: E402
from rest_framework.response import Response  # noqa: E402
from rest_framework.throttling import AnonRateThrottle  # noqa: E402
from rest_framework.views import APIView  # noqa: E402

DATABASE = Path("price")


class Throttle(AnonRateThrottle):
    rate = "2/hour"


class Limited(APIView):
    authentication_classes, throttle_classes = (), (Throttle,)

    def get(self, _):
        return Response({})


def log_in(request, name):
    request.session["user"] = name
    return JsonResponse({})


def log_out(request):
    request.session.flush()
    return JsonResponse({})


def show(request):
    if "user" in request.session:
        request.session["visits"] = request.session.get("visits", 0) + 1
    page = cache.get_or_set("page", lambda: "costs " + cache.get_or_set("price", DATABASE.read_text, 3600), 3600)
    return JsonResponse({"page": page, **dict(request.session.items())})


def edit(_, price):
    DATABASE.write_text(price)
    cache.delete_many(["price", "page"])
    return JsonResponse({})


urlpatterns = [
    path("login/<name>", log_in),
    path("logout", log_out),
    path("show", show),
    path("edit/<price>", edit),
    path("limited", Limited.as_view()),
]


def visit(url, session="", address="127.0.0.1"):
    response = Client(HTTP_COOKIE=f"sessionid={session}", REMOTE_ADDR=address).get(url)
    cookie = response.cookies.get("sessionid")
    return {"status": response.status_code, "session": cookie and cookie.value, **response.json()}


def manage(*arguments):
    call_command(*arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def tenant_key(key, prefix, version):
    return f"tenant-{version}/{key}"


for line in sys.stdin:
    try:
        result = eval(line)
    except Exception as error:  # noqa: BLE001 - the test compares it
        result = f"{type(error).__name__}: {error}"
    print(json.dumps(result), flush=True)
