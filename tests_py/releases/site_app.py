"""A Django site with sessions, a throttle, a counter and nested memoized functions. It runs on both releases."""

import contextlib
import os
import sqlite3

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application

import distributed_consistent_cache as package


def _cache(**options):
    return {
        "BACKEND": "distributed_consistent_cache.contrib.django.Cache",
        "LOCATION": os.environ["CACHE_URL"],
        "OPTIONS": {"timeout": 30, "connect_timeout": 60, **options},
    }


settings.configure(
    SECRET_KEY="the secret key of a test site",
    ALLOWED_HOSTS=["site"],
    ROOT_URLCONF=__name__,
    LOGGING_CONFIG=None,
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    SESSION_CACHE_ALIAS="sessions",
    CACHES={"default": _cache(prefix="shop:"), "sessions": _cache(prefix="sessions:", near=None)},
)
django.setup()

from django.core.cache import cache, caches  # noqa: E402 - these need the settings
from django.http import JsonResponse  # noqa: E402
from django.urls import path  # noqa: E402
from rest_framework.response import Response  # noqa: E402
from rest_framework.throttling import AnonRateThrottle  # noqa: E402
from rest_framework.views import APIView  # noqa: E402

TTL = 3600


def query(sql, *parameters):
    with contextlib.closing(sqlite3.connect(os.environ["DATABASE"], timeout=60, isolation_level=None)) as connection:
        return connection.execute(sql, parameters).fetchall()


def read_price(product):
    return query("SELECT price FROM products WHERE id = ?", product)[0][0]


@cache.cache.memoize(ttl=TTL, tags=lambda product: [f"product:{product}"])
def price(product):
    return read_price(product)


@cache.cache.memoize(ttl=TTL, tags=lambda product: [f"product:{product}"])
def offer(product):
    return price(product)


@cache.cache.memoize(ttl=TTL)
def search(product):
    return read_price(product)


class Throttle(AnonRateThrottle):
    rate, cache = "3/hour", caches["sessions"]


class Login(APIView):
    authentication_classes, throttle_classes = (), (Throttle,)

    def post(self, request):
        request.session.cycle_key()
        request.session["user"] = request.data["user"]
        return Response("welcome")


def show(request, product):
    request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("views", 0, TTL)
    prices = [offer(product), search(product), cache.get_or_set(f"teaser:{product}", lambda: read_price(product), TTL)]
    return JsonResponse({**dict(request.session.items()), "views": cache.incr("views"), "prices": prices})


def edit(_, product, new_price):
    query("UPDATE products SET price = ? WHERE id = ?", new_price, product)
    cache.cache.clear_tag(f"product:{product}")
    search.invalidate_all()
    cache.delete(f"teaser:{product}")
    return JsonResponse({})


urlpatterns = [
    path("login", Login.as_view()),
    path("products/<int:product>", show),
    path("products/<int:product>/<int:new_price>", edit),
    path("build", lambda _: JsonResponse({"file": package.__file__})),
]
application = get_wsgi_application()
