"""A test that takes `cache` or `make_cache` from here runs on the engines of `support/engines.py`."""

from support.engines import (  # noqa: F401 - fixtures and hooks
    cache,
    engine,
    make_cache,
    pytest_collection_modifyitems,
    pytest_generate_tests,
)
