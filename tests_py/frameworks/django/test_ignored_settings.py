"""Each setting of django-redis and LocMemCache that has no effect is reported."""

import sys
import uuid

import django
import pytest
from django.conf import settings
from django.core import checks
from django.test import override_settings

from support import outside, servers

BACKEND = "distributed_consistent_cache.contrib.django.Cache"


@pytest.fixture
def check(caplog):
    """`check(options, **site)` runs Django's checks, and returns their messages and the logged warnings."""
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    def run(options, location=None, **site):
        entry = {"BACKEND": BACKEND, "LOCATION": location or uuid.uuid4().hex, "OPTIONS": options}
        with override_settings(CACHES={"default": entry}, **site):
            return " ".join(message.msg for message in checks.run_checks(tags=["caches"])), caplog.text

    return run


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("MAX_ENTRIES", 100),
        ("CULL_FREQUENCY", 2),
        ("PICKLE_VERSION", 2),
        ("CLOSE_CONNECTION", True),
        ("CLIENT_CLASS", "django_redis.client.HerdClient"),
    ],
)
def test_option_that_a_site_may_rely_on_is_a_warning(check, name, value):
    assert all(name in text for text in check({name: value}))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS", True),
        ("DJANGO_REDIS_LOGGER", "shop"),
        ("DJANGO_REDIS_CLOSE_CONNECTION", True),
        ("DJANGO_REDIS_SCAN_ITERSIZE", 1000),
        ("CACHE_HERD_TIMEOUT", 30),
    ],
)
def test_site_wide_setting_is_a_warning(check, name, value):
    assert all(name in text for text in check({}, **{name: value}))


@pytest.mark.parametrize("command", ["check", "runserver"])
def test_tuning_option_is_shown_only_by_check(check, monkeypatch, command):
    monkeypatch.setattr(sys, "argv", ["manage.py", command])
    messages, log = check({"CONNECTION_POOL_KWARGS": {"max_connections": 5}})
    assert ("MAX_CONNECTIONS" in messages, "MAX_CONNECTIONS" in log) == (True, command == "check")


def test_caches_entry_without_ignored_settings_causes_no_message(check):
    assert check({"IGNORE_EXCEPTIONS": True, "node_entries": 100}) == ("", "")


@outside.needs("server")
@pytest.mark.parametrize("is_list", [False, True])
def test_several_urls_in_one_string_are_a_warning_with_sentry(check, monkeypatch, is_list):
    monkeypatch.setitem(sys.modules, "sentry_sdk", object())
    urls = [server.url for server in servers.three()]
    _, log = check({"replicas": 2, "prefix": f"{uuid.uuid4().hex}:"}, urls if is_list else ",".join(urls))
    assert ("Write a list" in log) is not is_list
