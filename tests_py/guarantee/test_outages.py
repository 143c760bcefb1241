"""Servers stall, or are killed and restarted."""

import pytest

from guarantee import checks, oracle

pytestmark = checks.MARKS


@pytest.mark.timing
@pytest.mark.parametrize("scenario", ["stalls", "restarts", "fleet"])
def test_no_old_row_is_read_after_an_outage(scenario):
    checks.check_cache_gives_no_old_row(scenario)


@pytest.mark.parametrize(("scenario", "cause"), [("stalls", oracle.FAILED_CALL), ("restarts", oracle.UNDONE)])
def test_a_plain_client_reads_old_rows_after_an_outage(scenario, cause):
    checks.check_plain_client_is_caught(scenario, cause)
