"""Splits the seeds of a randomised test between `make test` and `make test-full`."""

from typing import Any

import pytest


def seeds(count: int, *, everyday: int) -> list[Any]:
    """Seeds for `parametrize`. `make test` runs the first `everyday`, and `make test-full` the others."""
    return [pytest.param(seed, marks=[pytest.mark.slow] if seed >= everyday else []) for seed in range(count)]
