"""The assertions of the scenario tests. A test of the 2 s bound is also marked `timing`, so that it runs alone."""

import pytest

import outside
from guarantee.database import KINDS
from guarantee.runner import run

MARKS = [outside.needs("server"), pytest.mark.slow]
SECONDS = 12
# An idle machine gets over 60%. A cache that does not store gets none.
HIT_RATE_MIN = 0.25


def check_cache_gives_no_old_row(scenario):
    result = run(scenario, SECONDS)
    report = "\n".join([result.summary(), *result.details(), result.log])
    assert len(result.old_rows) == 0, report
    assert result.read_errors == [], report
    assert min(result.hit_rates.values()) > HIT_RATE_MIN, report
    # One pause of a busy machine can take most of this short window.
    assert result.final_hit_rate > 0, report
    assert result.invalidated_kinds == set(KINDS), report


def check_plain_client_is_caught(scenario, cause):
    """Late fills happen to it without any fault, so the cause shows that the scenario's fault did the harm."""
    result = run(scenario, SECONDS, plain=True)
    assert cause in {row.cause for row in result.old_rows}, result.summary()
