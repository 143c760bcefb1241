"""Rare histories of full nodes, each replayed from its seed of the simulator."""

from distributed_consistent_cache.simulation import simulate


def test_backfill_replaces_an_outdated_value_that_a_former_replica_offered_first():
    assert not simulate(first_seed=4100006527, seeds=1).violations


def test_snapshot_leaves_out_only_values_that_a_lost_marker_may_have_replaced():
    assert not simulate(first_seed=4100003935, seeds=1).violations
    assert not simulate(first_seed=4100011592, seeds=1).violations
