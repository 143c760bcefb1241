"""Django's own tests of a cache and of sessions, run on this cache: the settings, and the test classes.

LOCATION=.. PYTHONPATH=<django's sources>/tests  python -m django test --settings=frameworks.django.django_cases ..
"""

import inspect
import os
from typing import Any
from unittest import mock

from asgiref.sync import async_to_sync

BACKEND = "distributed_consistent_cache.contrib.django.Cache"
LOCATION = os.environ.get("LOCATION", "")
# "before" or "after" the switch of a `Migration` from Django's Redis backend, on the same server.
MIGRATION = os.environ.get("MIGRATION")

SECRET_KEY = "of a test"
INSTALLED_APPS = ["cache", "django.contrib.sessions", "sessions_tests"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False


def migrating(entries: dict[str, Any]) -> dict[str, Any]:
    """Return these entries of CACHES, or with MIGRATION each as a migration from an entry with the same keys."""
    if not MIGRATION:
        return entries

    result = {}
    for alias, entry in entries.items():
        result[alias] = {**entry, "BACKEND": BACKEND.replace(".Cache", ".Migration"), "FROM": f"old {alias}"}
        result[f"old {alias}"] = {**entry, "BACKEND": "django.core.cache.backends.redis.RedisCache"}
    return result


CACHES = migrating({"default": {"BACKEND": BACKEND, "LOCATION": LOCATION}})


class Awaited:
    """A cache of Django's whose methods are their coroutine twins, each run to its end."""

    def __init__(self, cache: Any) -> None:
        self.__dict__["cache"] = cache

    def __getattr__(self, name: str) -> Any:
        twin = getattr(self.cache, f"a{name}", None)
        return getattr(self.cache, name) if twin is None else async_to_sync(twin)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.cache, name, value)

    def __contains__(self, key: str) -> bool:
        return bool(self.has_key(key))


class AllAwaited:
    def __init__(self, caches: Any) -> None:
        self.caches = caches

    def __getitem__(self, alias: str) -> Awaited:
        return Awaited(self.caches[alias])


def classes() -> dict[str, Any]:
    """Made when Django has its settings."""
    import cache.tests as suite
    import sessions_tests.tests as sessions
    from django.test import TestCase, override_settings
    from django.utils.module_loading import import_string

    if os.environ.get("WRAPS_GET"):
        # As Sentry does.
        backend = import_string(BACKEND)
        backend.get = lambda self, *args, _get=backend.get, **kwargs: _get(self, *args, **kwargs)

    settings = suite.caches_setting_for_tests(
        # This cache is bounded by bytes and not by entries, as Redis and memcached are.
        exclude={"cull", "zero_cull"},
        BACKEND=BACKEND,
        LOCATION=LOCATION,
    )

    class Called(suite.BaseCacheTests, TestCase):
        pass

    class CalledByCoroutines(suite.BaseCacheTests, TestCase):
        def setUp(self) -> None:
            self.enterContext(mock.patch.object(suite, "cache", Awaited(suite.cache)))
            self.enterContext(mock.patch.object(suite, "caches", AllAwaited(suite.caches)))

    # These await the async methods themselves, so they run once, in `Called`.
    for name, _ in inspect.getmembers(suite.BaseCacheTests, inspect.iscoroutinefunction):
        setattr(CalledByCoroutines, name, None)

    if MIGRATION == "before":
        # As in Django's tests of its Redis backend, which answers these calls.
        from redis import ResponseError

        Called.incr_decr_type_error = CalledByCoroutines.incr_decr_type_error = ResponseError
    if MIGRATION == "after":
        migration = suite.caches["default"]
        migration._old_store.set_switched(migration._prefix, is_switched=True)

    cases = [override_settings(CACHES=migrating(settings))(case) for case in (Called, CalledByCoroutines)]
    cases += [sessions.CacheSessionTests, sessions.CacheDBSessionTests, sessions.CacheDBSessionWithTimeZoneTests]
    return {case.__name__: case for case in cases}


def load_tests(loader: Any, *_: object) -> Any:
    """unittest asks for it."""
    return loader.suiteClass(map(loader.loadTestsFromTestCase, classes().values()))
