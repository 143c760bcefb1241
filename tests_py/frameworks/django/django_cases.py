"""Django's own tests of a cache, run on this one: the settings, and the test classes.

LOCATION=.. PYTHONPATH=<django's sources>/tests  python -m django test --settings=frameworks.django.django_cases ..
"""

import os
from typing import Any
from unittest import mock

from asgiref.sync import async_to_sync

BACKEND = "distributed_consistent_cache.contrib.django.Cache"
LOCATION = os.environ.get("LOCATION", "")

SECRET_KEY = "of a test"
INSTALLED_APPS = ["cache"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": LOCATION}}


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
    from django.test import TestCase, override_settings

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

    return {one.__name__: override_settings(CACHES=settings)(one) for one in (Called, CalledByCoroutines)}


def load_tests(loader: Any, *_: object) -> Any:
    """unittest asks for it."""
    return loader.suiteClass(map(loader.loadTestsFromTestCase, classes().values()))
