"""A server for one test."""

import pytest


@pytest.fixture
def server(start_server):
    return start_server()
