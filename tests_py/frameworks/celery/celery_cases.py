"""Celery's own tests of result backends that store keys and values, run on this one.

LOCATION=.. PYTHONPATH=<celery's sources>  python -m pytest -p celery.contrib.pytest -p t.unit.conftest <this file>
"""

import os
from typing import Any

import pytest
from celery import Celery
from t.unit.backends import test_base, test_cache

from distributed_consistent_cache.contrib.celery import Backend as Tested


class Backend(Tested):
    """As the tests make one."""

    mget_returns_dict = True

    def __init__(self, app: Any, backend: str | None = "memory://", **kwargs: Any) -> None:
        super().__init__(app, os.environ["LOCATION"] if backend == "memory://" else backend, **kwargs)

    def _apply_chord_incr(self, header_result_args: Any, body: Any, **kwargs: Any) -> Any:
        # The sender of the tasks sets their count. This test has no sender.
        super()._apply_chord_incr(header_result_args, body, **kwargs)
        self.set_chord_size(header_result_args[0], len(header_result_args[1]))


# The tests watch for threads that are left behind: those of the cache are there before.
Backend(Celery(set_as_current=False)).get("key")

test_base.KVBackend = Backend
test_cache.CacheBackend = Backend

CANNOT_COUNT = "of a backend that cannot count"
OF_MEMCACHED = "of memcached's client and its limits"
LEFT_OUT = {
    test_base.test_KeyValueStoreBackend: {
        "test_on_chord_part_return": CANNOT_COUNT,
        "test_chord_apply_fallback": CANNOT_COUNT,
    },
    test_cache.test_CacheBackend: {
        "test_memory_client_is_shared": OF_MEMCACHED,
        "test_chord_uses_chord_expires": OF_MEMCACHED,
        "test_on_chord_part_return_resets_header_results": OF_MEMCACHED,
        "test_warns_on_chord_expires_over_30_days": OF_MEMCACHED,
        "test_as_uri_no_servers": OF_MEMCACHED,
        "test_unknown_backend_raises_ImproperlyConfigured": "a URL is looked at when the cache is used",
    },
}

for suite, tests in LEFT_OUT.items():
    for name, why in tests.items():
        setattr(suite, name, pytest.mark.skip(why)(getattr(suite, name)))

test_of_keys_and_values, test_as_memcached = LEFT_OUT
