"""Runs each test in the process, on `local://` and on a fleet."""

import contextlib

import pytest

from .deployments import Fleet, InProcess, Local


@pytest.fixture(params=[InProcess, Local, Fleet], ids=["process", "local", "fleet"])
def deployment(request):
    with contextlib.ExitStack() as stack:
        yield request.param(stack)


@pytest.fixture
def cache(deployment):
    """Three nodes, with two replicas of each entry."""
    return deployment.open(nodes=3, replicas=2)
