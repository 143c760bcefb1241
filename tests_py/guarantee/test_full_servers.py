"""A full server evicts tombstones, leases and markers while computations run."""

import pytest

from guarantee import checks, oracle
from guarantee.scenarios import POLICIES

pytestmark = checks.MARKS


@pytest.mark.timing
@pytest.mark.parametrize("policy", POLICIES)
def test_no_old_row_is_read_on_a_full_server(policy):
    checks.check_cache_gives_no_old_row(f"full-{policy}")


def test_a_plain_client_reads_old_rows_on_a_full_server():
    checks.check_plain_client_is_caught("full-allkeys-lru", oracle.LATE_FILL)
