"""The oracle of the load tests finds what it should."""

import pytest

from deployment.oracle import Call, Oracle

WRITES = [
    Call("writer", True, "a", 0, 1, ("a", 0)),
    Call("writer", True, "a", 10, 11, ("a", 1), error="timeout"),
    Call("writer", True, "a", 20, 21, ("a", 2)),
    Call("writer", True, "b", 0, 1, ("b", 0)),
]


@pytest.mark.parametrize(("began", "version", "staleness"), [(15, 0, 0), (24, 0, 3), (24, 1, 3), (24, 2, 0)])
def test_staleness_counts_from_the_first_acknowledged_overwrite(began, version, staleness):
    oracle = Oracle([*WRITES, Call("reader", False, "a", began, began + 1, ("a", version))])
    assert (oracle.worst_staleness(), oracle.wrong_answers()) == (staleness, [])


@pytest.mark.parametrize(
    "hit",
    [
        pytest.param(Call("reader", False, "a", 30, 31, ("a", 3)), id="never written"),
        pytest.param(Call("reader", False, "a", 5, 6, ("a", 2)), id="written later"),
        pytest.param(Call("reader", False, "a", 5, 6, ("b", 0)), id="of another key"),
        pytest.param(Call("writer", False, "a", 22, 23, ("a", 0)), id="overwritten by the same client"),
    ],
)
def test_a_wrong_answer_is_found(hit):
    assert Oracle([*WRITES, hit]).wrong_answers() == [hit]


@pytest.mark.parametrize(
    ("key", "began", "error", "is_correct"),
    [
        ("a", 5, None, False),
        ("a", 15, None, True),
        ("a", 15, "timeout", False),
        ("a", 22, None, False),
        ("b", 15, None, False),
    ],
)
def test_a_miss_is_correct_only_between_a_failed_write_and_the_next_write(key, began, error, is_correct):
    miss = Call("reader", False, key, began, began + 1, None, error)
    assert Oracle([*WRITES, miss]).follows_failed_write(miss) is is_correct
