"""Short runs of the scenarios. Those with random faults or a verdict that depends on chance are `timing` tests."""

import pytest

from faults import oracle
from faults.report import Settings
from faults.scenarios import SCENARIOS, invalidation, zones
from support import outside


def check(name, seed=1):
    report = SCENARIOS[name](Settings(seed))
    assert not report.problems, f"python -m faults {name} --seed {seed}\n{report}\n{report.output[-10_000:]}"


@pytest.mark.fault
@pytest.mark.parametrize("policy", invalidation.POLICIES)
def test_no_old_row_is_read_on_a_full_server_under_any_eviction_policy(policy):
    check(f"full-{policy}")


@pytest.mark.fault
@pytest.mark.parametrize(
    "name", ["stalls", "restarts", "lagging-proxy", "lagging-sentinel", "lagging-cluster", "fleet-outages"]
)
def test_no_old_row_is_read_after_an_outage_or_a_lagging_failover(name):
    check(name)


@pytest.mark.fault
@pytest.mark.parametrize("name", ["restarts-exiting", "planned-sentinel-exiting", "lagging-sentinel-aged"])
def test_no_old_row_is_read_when_writers_exit_or_have_full_journals(name):
    check(name)


@pytest.mark.fault
def test_results_stay_hits_after_a_failover_to_a_replica_that_is_in_sync():
    check("in-sync-sentinel")


@pytest.mark.fault
@pytest.mark.parametrize("name", ["nested-untracked", "nested-full"])
def test_no_old_row_is_read_through_three_levels_of_results(name):
    check(name)


@pytest.mark.fault
def test_no_old_row_is_read_after_djangos_get_then_set():
    check("get-set-stalls")


@pytest.mark.timing
@outside.needs("django_redis")
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("full-allkeys-lru", oracle.LATE_FILL),
        ("stalls", oracle.FAILED_CALL),
        ("restarts", oracle.UNDONE),
        ("lagging-proxy", oracle.UNDONE),
    ],
)
def test_a_plain_client_reads_old_rows(name, cause):
    """Late fills happen to it without any fault, so the cause shows that the scenario's fault did the harm."""
    report = SCENARIOS[name](Settings(is_plain=True))
    assert cause in {violation.cause for violation in report.violations}, str(report)


@pytest.mark.fault
@pytest.mark.parametrize(
    "name", ["resharding", "cluster-kill", "cluster-freeze", "cluster-planned", "sentinel-kill", "sentinel-planned"]
)
def test_clients_follow_a_new_primary_and_healthy_shards_keep_working(name):
    check(name)


@pytest.mark.timing
@pytest.mark.parametrize("seed", range(1, 7))
@outside.needs("/proc")
def test_a_fleet_keeps_its_invariants_under_random_faults(seed):
    check("fleet-random", seed)


@pytest.mark.timing
@pytest.mark.parametrize(("fault", "seed"), [("kill", 1), ("restarts", 2), ("rebalance", 3)])
def test_a_full_fleet_keeps_its_recently_used_keys(fault, seed):
    check(f"full-fleet-{fault}", seed)


@pytest.mark.timing
@pytest.mark.parametrize("name", zones.SCENARIOS)
@outside.needs("/proc")
def test_failures_and_changes_of_zones_lose_no_key_and_fail_no_plain_call(name):
    check(name)


@pytest.mark.timing
@outside.needs("/proc")
def test_without_majorities_both_sides_of_a_partition_get_a_lock():
    assert zones.cut_off(Settings(), quorum="one").figures["double holders"]


@pytest.mark.timing
def test_without_zones_the_same_failure_loses_keys():
    assert zones.zone_fails("aabb", 2, Settings(), is_labelled=False).figures["keys lost"]


@pytest.mark.fault
@outside.needs("django_redis")
@pytest.mark.parametrize("name", ["django-outages", "django-failover"])
def test_a_django_site_loses_no_more_sessions_or_counters_than_with_django_redis(name):
    check(name)


@pytest.mark.timing
@pytest.mark.parametrize(
    "name", ["like-redis", "like-redis-clears", "like-redis-full", "like-redis-distant", "like-redis-cluster"]
)
def test_processes_get_only_results_that_plain_redis_could_give(name):
    check(name)


@pytest.mark.timing
@outside.needs("django_redis")
def test_django_redis_passes_the_linearizability_check_without_allowances():
    check("like-redis-control")
