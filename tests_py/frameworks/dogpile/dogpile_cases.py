"""dogpile.cache's own tests of a backend, run on this one. LOCATION says where the cache is."""

import os
from typing import Any

from dogpile.cache import CacheRegion, register_backend
from dogpile.testing.fixtures import _GenericBackendTestSuite, _GenericMutexTestSuite, _GenericSerializerTestSuite

BACKEND = "distributed_consistent_cache"
LOCATION = os.environ["LOCATION"]
# Also where the package is not installed, and has no entry points.
register_backend(BACKEND, "distributed_consistent_cache.contrib.dogpile", "Backend")


class TestBackend(_GenericBackendTestSuite):
    backend = BACKEND
    config_args: dict[str, Any] = {"arguments": {"location": LOCATION}}  # noqa: RUF012 - as dogpile has it

    def test_argument_dictionary_unmodified(self):
        """Dogpile's version adds unknown arguments, which this backend refuses."""
        arguments = {"location": LOCATION, "lock_timeout": 5}
        CacheRegion().configure(BACKEND, arguments=arguments)
        assert arguments == {"location": LOCATION, "lock_timeout": 5}


class TestSerializer(_GenericSerializerTestSuite, TestBackend):
    # They take ten seconds, and have nothing to do with it.
    test_threaded_get_multi = test_threaded_dogpile = None


class TestMutex(_GenericMutexTestSuite):
    backend = BACKEND
    config_args = TestBackend.config_args
