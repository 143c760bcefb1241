"""Splits the seeds of a randomised test between the everyday runs and `make test-slow`."""

from typing import Any

import pytest


def seeds(count: int, *, everyday: int) -> list[Any]:
    """Seeds for `parametrize`. All but the first `everyday` are marked `slow`."""
    return [pytest.param(seed, marks=[pytest.mark.slow] if seed >= everyday else []) for seed in range(count)]
