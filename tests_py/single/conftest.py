"""Servers that are started for one test and killed after it."""

import pytest


@pytest.fixture
def start(start_server):
    return start_server
