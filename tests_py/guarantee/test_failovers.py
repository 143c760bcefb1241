"""A replica that lacks the latest invalidations becomes the primary."""

import pytest

from guarantee import checks, oracle

pytestmark = checks.MARKS


@pytest.mark.timing
@pytest.mark.parametrize("topology", ["proxy", "sentinel", "cluster"])
def test_no_old_row_is_read_after_a_lagging_failover(topology):
    checks.check_cache_gives_no_old_row(f"failover-{topology}")


def test_a_plain_client_reads_old_rows_after_a_lagging_failover():
    checks.check_plain_client_is_caught("failover-proxy", oracle.UNDONE)
