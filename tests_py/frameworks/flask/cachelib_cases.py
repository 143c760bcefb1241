"""cachelib's own tests of a cache, run on this one.

LOCATION=.. PYTHONPATH=<cachelib's sources>/tests  python -m pytest --noconftest -p conftest <this file>
"""

import os
from typing import Any

import pytest
from clear import ClearTests
from common import CommonTests
from delete_many_with_prefix import DeleteManyWithPrefixTests
from has import HasTests

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.cachelib import Cache

CLOCK = ManualClock()


@pytest.fixture(autouse=True)
def cache_factory(request: pytest.FixtureRequest, key_prefix: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("common.sleep", CLOCK.advance)

    def make(_: object, **options: Any) -> Cache:
        cache = Cache(os.environ["LOCATION"], **{"key_prefix": key_prefix, "clock": CLOCK, **options})
        cache.clear()
        return cache

    request.cls.cache_factory = make


class TestCache(CommonTests, ClearTests, HasTests, DeleteManyWithPrefixTests):
    pass
