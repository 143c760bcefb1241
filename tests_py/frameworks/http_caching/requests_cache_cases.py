"""requests-cache's own tests of any backend, run on this one.

LOCATION=.. USE_PYTEST_HTTPBIN=true PYTHONPATH=<their sources>  python -m pytest -p tests.conftest <this file>
"""

import os
from typing import Any

import pytest
from tests.integration.base_cache_test import BaseCacheTest
from tests.integration.base_storage_test import BaseStorageTest

from distributed_consistent_cache.contrib import requests_cache

LOCATION = os.environ["LOCATION"]


class Cache(requests_cache.Cache):
    """As the tests make one: with the settings of a session among its arguments."""

    def __init__(self, cache_name: str, **_: Any) -> None:
        super().__init__(LOCATION, cache_name)


def storage(cache_name: str, table: str, **_: Any) -> requests_cache.Storage:
    storage = Cache(f"{cache_name}-{table}").responses
    assert isinstance(storage, requests_cache.Storage)
    return storage


class TestCache(BaseCacheTest):  # type: ignore[misc]
    backend_class = Cache


class TestStorage(BaseStorageTest):  # type: ignore[misc]
    storage_class = staticmethod(storage)

    @pytest.mark.skip("responses are kept as plain data, and nothing else is")
    def test_picklable_dict(self) -> None: ...
