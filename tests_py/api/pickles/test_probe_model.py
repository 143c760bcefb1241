"""The model of CPython's hash tables, with which the plain decoder detects hash flooding."""

import ctypes

import pytest

from distributed_consistent_cache import _core


def mix(number: int) -> int:
    return ctypes.c_int64((number ^ (number >> 29)) * 0x1E37_79B9_7F4A_7C15).value


@pytest.mark.parametrize("is_set", [False, True])
def test_ordinary_hashes_probe_few_occupied_slots(is_set: bool) -> None:
    consecutive = list(range(100_000))
    scattered = [mix(mix(number)) for number in consecutive]
    high_bits_only = [number << 40 for number in consecutive]

    assert _core._count_probes(consecutive, is_set) == 0
    assert _core._count_probes(scattered, is_set) < 500_000
    assert _core._count_probes(high_bits_only, is_set) < 10_000_000


def test_hashes_on_one_probe_sequence_cost_quadratic_probes() -> None:
    # Occupy each slot in the probe sequence of 0, then insert 0 repeatedly.
    sequence = [0]
    while len(sequence) < 5_000:
        sequence.append((5 * sequence[-1] + 1) & 0x3FFF)

    assert _core._count_probes(sequence + [0] * 5_000, is_set=False) > 5_000 * 5_000
