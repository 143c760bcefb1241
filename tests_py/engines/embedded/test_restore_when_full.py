"""A restore undoes no newer write, although its earlier records evict that write before the key's record arrives."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support import servers
from support.connecting import Connect

REPLACED = [f"replaced:{number}" for number in range(20)]
REMOVED = [f"removed:{number}" for number in range(20)]


@pytest.fixture(params=["nodes", "single", "fleet"])
def small_cache(
    request: pytest.FixtureRequest, start_server: Callable[..., servers.Server], connect: Connect
) -> Iterator[Cache]:
    if request.param == "nodes":
        with Cache(node_capacity="1MiB") as cache:
            yield cache
    else:
        count = 1 if request.param == "single" else 2
        options = ["--maxmemory", "6mb", "--maxmemory-policy", "allkeys-lru"]
        yield connect([start_server(*options).url for _ in range(count)], near=None)


@pytest.mark.parametrize("timestamps", [(1, 2), (None, None)], ids=["caller", "clock"])
def test_newer_values_and_deletes_are_not_undone(
    small_cache: Cache, timestamps: tuple[int | None, int | None], tmp_path: Path
) -> None:
    old, new = timestamps
    page = random.Random(1).randbytes(10_000)
    with Cache(1, 1, node_capacity="64MiB") as saved:
        saved.put_many({f"page:{number}": page for number in range(3_000)}, old)
        saved.put_many(dict.fromkeys(REPLACED + REMOVED, "old"), old)
        saved.save(tmp_path / "snapshot")

    small_cache.put_many(dict.fromkeys(REPLACED, "new"), new)
    small_cache.remove_many(REMOVED, new)
    report = small_cache.restore(tmp_path / "snapshot")

    assert (report.applied, report.superseded) == (3_000, 40)
    assert {small_cache.get_value(key) for key in REPLACED} <= {"new", None}
    assert {small_cache.get_value(key) for key in REMOVED} == {None}
