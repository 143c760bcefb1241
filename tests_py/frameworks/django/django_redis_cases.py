"""A pytest plugin that runs django-redis's own tests on this backend. It replaces their conftest.py.

LOCATION=.. PYTHONPATH=<django-redis's sources>:tests_py \\
    python -m pytest --noconftest -p frameworks.django.django_redis_cases <their test files>
"""

import os
import re
from types import SimpleNamespace

import django
import pytest
from django.conf import settings as django_settings
from django.core.cache import caches
from tests.settings_wrapper import SettingsWrapper

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.django import Cache

# Hashes and sets, which this backend lacks, and tests of django-redis's inner client or of its exceptions.
LEFT_OUT = re.compile(
    r"test_(h(set|del|len|keys|exists|ash_.*)|s(add|card|diff|inter|ismember|move|pop|randmember|rem|scan|mismember"
    r"|union).*|interstore|set_call_empty_pipeline|delete_pattern_with_.*|close_.*|primary_replica_.*"
    r"|get_django_omit_.*|custom_key_function)"
)
CLOCK = ManualClock()


class Options(dict):
    """Their tests copy the settings, and a clock cannot be copied."""

    def __deepcopy__(self, _):
        return self


ENTRY = {
    "BACKEND": "distributed_consistent_cache.contrib.django.Cache",
    "LOCATION": os.environ["LOCATION"],
    "OPTIONS": Options(CLIENT_CLASS="django_redis.client.DefaultClient", CLOCK=CLOCK, TIMEOUT=20),
}
django_settings.configure(
    SECRET_KEY="secret",
    CACHES={"default": ENTRY, "with_prefix": {**ENTRY, "KEY_PREFIX": "test-prefix"}},
    INSTALLED_APPS=["django.contrib.sessions"],
    USE_TZ=False,
)
django.setup()


def pytest_collection_modifyitems(config, items):
    config.hook.pytest_deselected(items=[item for item in items if LEFT_OUT.fullmatch(item.originalname)])
    items[:] = [item for item in items if not LEFT_OUT.fullmatch(item.originalname)]


@pytest.fixture
def settings():
    wrapper = SettingsWrapper()
    yield wrapper
    wrapper.finalize()


@pytest.fixture
def cache(monkeypatch, request):
    # Their tests look at the client only to choose the expected result.
    monkeypatch.setattr(Cache, "client", SimpleNamespace(_serializer=None), raising=False)
    monkeypatch.setattr(request.module, "time", SimpleNamespace(sleep=CLOCK.advance), raising=False)
    yield django.core.cache.cache
    caches["default"].clear()
