"""The part of the `demo` command in which the nodes are too small for the index, and fail.

Modification times do not rise from one file to the next, and all files may have the same. Full nodes must keep the
most recently used entries all the same, on all their replicas.
"""

import itertools
import pickle
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from .._core import Cache

NODES: Final = 5
REPLICAS: Final = 3
NODE_CAPACITY: Final = "128KiB"
# Several times as many as fit, so that the nodes cannot even remember which entries they have evicted.
PUTS_PER_FAULT: Final = 3000
# Even at the size limit, the checked entries take under half of a node.
RECENT_ENTRIES: Final = 25
ENTRY_BYTES_MAX: Final = 2048

# A key, an index and its modification time.
Row: TypeAlias = tuple[str, Any, int]
Claim: TypeAlias = Callable[[bool, str], None]


def show(known: Mapping[str, tuple[Any, int]], claim: Claim) -> None:
    """Store the index again and again, during a node failure and then during a network partition."""
    small = [(key, *entry) for key, entry in known.items() if len(pickle.dumps(entry)) < ENTRY_BYTES_MAX]
    rows = ((f"{copy}/{key}", index, modified) for copy in itertools.count() for key, index, modified in small)

    with Cache[Any](NODES, REPLICAS, NODE_CAPACITY, gossip_interval=None) as cache:
        _overfill(cache, rows)
        claim(all(node.evictions for node in cache.nodes()), "every node is full, and evicts")

        cache.fail_node(0)
        recent = _overfill(cache, rows)
        cache.recover_node(0)
        claim(_is_replicated(cache, recent), f"after a crash, the {len(recent)} last used entries are on all replicas")

        cache.cut([0, 1], [2, 3, 4])
        recent = _overfill(cache, rows)
        cache.heal()
        claim(
            _is_replicated(cache, recent), f"after a partition, the {len(recent)} last used entries are on all replicas"
        )


def _overfill(cache: Cache[Any], rows: Iterator[Row]) -> list[Row]:
    """Put more rows than fit. Returns the last ones."""
    written = list(itertools.islice(rows, PUTS_PER_FAULT))
    for row in written:
        cache.put(*row)
    return written[-RECENT_ENTRIES:]


def _is_replicated(cache: Cache[Any], rows: list[Row]) -> bool:
    """Synchronize the nodes, and read each row from each of its replicas."""
    return cache.sync().converged and all(
        [cache.node(owner).get(key) for owner in cache.owners(key)] == [(index, modified)] * REPLICAS
        for key, index, modified in rows
    )
