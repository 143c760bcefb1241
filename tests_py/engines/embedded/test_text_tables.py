"""How statistics, explanations and advice format their tables."""

from distributed_consistent_cache import _core


def test_words_are_left_aligned_and_numbers_right_aligned() -> None:
    table = _core._format_table([["node", "hits"], ["zero", "1,234"], ["1", "5"]])
    assert table == "node   hits\nzero  1,234\n1         5"


def test_counts_have_thousands_separators() -> None:
    texts = _core._format_quantities(counts=[0, 999, 1_000, 1_234_567], sizes=[], seconds=[])
    assert texts == ["0", "999", "1,000", "1,234,567"]


def test_sizes_choose_their_unit_after_rounding() -> None:
    texts = _core._format_quantities(counts=[], sizes=[0, 1023, 1024, 2**20, 2**20 - 1], seconds=[])
    assert texts == ["0 B", "1023 B", "1.0 KiB", "1.0 MiB", "1.0 MiB"]


def test_durations_use_a_unit_of_their_magnitude() -> None:
    texts = _core._format_quantities(counts=[], sizes=[], seconds=[0.0, 1.4e-7, 2.13e-2, 5.1, 90_000.0])
    assert texts == ["0 s", "140 ns", "21.3 ms", "5.1 s", "25.0 h"]
