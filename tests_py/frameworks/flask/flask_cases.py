"""Flask-Caching's own tests, run on this cache: a plugin that gives them an app and a clock, and those of a backend.

LOCATION=.. PYTHONPATH=<its sources>/tests:tests_py \\
    python -m pytest --noconftest -p conftest -p frameworks.flask.flask_cases <files>
"""

import os
from collections.abc import Callable
from typing import Any

import pytest
from flask import Flask
from test_backend_cache import GenericCacheTests

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.cachelib import Cache

CLOCK = ManualClock()


@pytest.fixture
def clock() -> ManualClock:
    return CLOCK


@pytest.fixture
def app(request: pytest.FixtureRequest) -> Flask:
    Cache(os.environ["LOCATION"], clock=CLOCK).clear()
    app = Flask(request.module.__name__, template_folder=str(request.path.parent))
    app.testing = True
    app.config.update(
        CACHE_TYPE="distributed_consistent_cache.contrib.flask.cache",
        CACHE_ARGS=[os.environ["LOCATION"]],
        CACHE_OPTIONS={"clock": CLOCK},
    )
    return app


class TestCache(GenericCacheTests):
    @pytest.fixture
    def make_cache(self) -> Callable[[], Any]:
        cache = Cache(os.environ["LOCATION"], clock=CLOCK)
        cache.clear()
        return lambda: cache
