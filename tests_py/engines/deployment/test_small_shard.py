"""A shard with very few slots holds a clear record too."""

import itertools

from support import topologies


def test_request_sees_a_clear_on_a_shard_with_one_slot(connect, options):
    prefix = options["prefix"]
    numbered = {topologies.slot_of(f"{prefix}~ledger{f':{number}' if number else ''}") for number in range(1024)}
    key = next(key for key in map(str, itertools.count()) if topologies.slot_of(prefix + key) not in numbered)
    slot = topologies.slot_of(prefix + key)

    with topologies.Cluster() as cluster:
        source, small = cluster.owner(slot), cluster.add_primary()
        cluster.start_migration([slot], source, small)
        cluster.finish_migration([slot], source, small)
        cache, other = connect(small.url), connect(small.url)
        assert cache.set(key, "old")
        assert cache.get_value(key) == "old"

        other.clear()
        (metadata,) = small.ask("KEYS", f"{prefix}~ledger*")
        assert small.ask("HEXISTS", metadata, "cleared")
        with cache.fresh():
            assert cache.get_value(key) is None
