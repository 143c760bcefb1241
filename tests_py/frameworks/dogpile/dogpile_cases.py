"""dogpile.cache's own tests of a backend, run on this one. LOCATION says where the cache is."""

import os
from typing import Any

import pytest
from dogpile.cache import register_backend
from dogpile.testing.fixtures import _GenericBackendTestSuite, _GenericMutexTestSuite, _GenericSerializerTestSuite

BACKEND = "distributed_consistent_cache"
LOCATION = os.environ["LOCATION"]
# Also where the package is not installed, and has no entry points.
register_backend(BACKEND, "distributed_consistent_cache.contrib.dogpile", "Backend")


class TestBackend(_GenericBackendTestSuite):
    backend = BACKEND
    config_args: dict[str, Any] = {"arguments": {"location": LOCATION}}  # noqa: RUF012 - as dogpile has it


class TestSerializer(_GenericSerializerTestSuite, TestBackend):
    # They take ten seconds, and have nothing to do with it.
    test_threaded_get_multi = test_threaded_dogpile = None


@pytest.mark.skipif(not LOCATION.startswith("local:"), reason="nodes in this process have dogpile's own lock")
class TestMutex(_GenericMutexTestSuite):
    backend = BACKEND
    config_args = TestBackend.config_args
