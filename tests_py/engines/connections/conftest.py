"""Servers and caches that end with the test."""

import uuid

import pytest

from support.connecting import open_cache


@pytest.fixture
def connect(stack):
    """`Cache.connect` with a prefix for this test alone, and timeouts that a busy machine does not reach."""
    options = {"prefix": f"{uuid.uuid4().hex}:", "unsigned": True, "connect_timeout": 60}
    return lambda url, **others: stack.enter_context(open_cache(url, **options | others))
