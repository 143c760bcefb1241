"""Runs each test on the engines of `support/engines.py`."""

from support.engines import (  # noqa: F401 - fixtures and hooks
    cache,
    engine,
    make_cache,
    pytest_collection_modifyitems,
    pytest_generate_tests,
    reopen,
    state,
)
from support.styles import style_fixture  # noqa: F401 - a fixture
