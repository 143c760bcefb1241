"""Servers and caches that end with the test."""

import contextlib
import uuid

import pytest

from distributed_consistent_cache import Cache


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def connect(stack):
    """`Cache.connect` with a prefix for this test alone, and timeouts that a busy machine does not reach."""
    options = {"prefix": f"{uuid.uuid4().hex}:", "unsigned": True, "timeout": 20, "connect_timeout": 60}
    return lambda url, **others: stack.enter_context(Cache.connect(url, **options | others))
