"""A resharding under load gives no error, no miss and no wrong answer."""

import pytest

import outside
from deployment import scenarios

pytestmark = [outside.needs("server"), pytest.mark.slow, pytest.mark.timing]


def test_every_call_is_answered_correctly_while_slots_move():
    result = scenarios.resharding(steps=4, rate=500, staleness=1.5, timeout=20)
    assert result.redirects["ASK"] > 0
    assert result.redirects["MOVED"] > 0
    assert result.other_failures == []
    assert result.wrong_answers == []
    assert result.worst_staleness <= 1.5
