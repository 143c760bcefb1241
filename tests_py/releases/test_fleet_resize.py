"""Workers of both releases share a fleet through a resize."""

import pytest

from compat import server_dump
from compat.sample_data import SIGNING_KEY
from support.helpers import wait_until

from .builds import MARKS, NEW, OLD, Worker

pytestmark = MARKS

KEYS = [f"row:{number}" for number in range(200)]
OPTIONS = {"replicas": 2, "signing_key": SIGNING_KEY, "timeout": 5, "remember_removes": 1}
SYNC = "cache.sync().converged"
READ = "cache.get_many(keys, read_quorum='one')"


def records(servers):
    return sum(len(server.ask("KEYS", "*row:*")) for server in servers)


@pytest.mark.parametrize("operator", [OLD, NEW], ids=["old resizes", "new resizes"])
def test_both_releases_read_the_last_writes_through_a_resize(operator):
    kept, removed = KEYS[::2], KEYS[1::2]

    with (
        server_dump.running(4) as servers,
        Worker(OLD, servers[:3], **OPTIONS) as old,
        Worker(NEW, servers[:3], **OPTIONS) as new,
    ):
        resizing, other = (old, new) if operator == OLD else (new, old)
        old.sees(SYNC, True)
        old("cache.put_many(dict.fromkeys(keys, 'old'), 1)", keys=KEYS)

        resizing("cache.add_server(url)", url=servers[3].url)
        other("cache.put_many(dict.fromkeys(keys, 'new'), 2)", keys=kept)
        resizing.sees(SYNC, True)
        assert records(servers) == 2 * len(KEYS)

        other("[cache.remove(key, 2) for key in keys]", keys=removed)
        wait_until(lambda: records(servers) == 2 * len(kept))
        resizing("cache.remove_server(3)")
        old.sees(SYNC, True)

        for worker in (old, new):
            worker.sees(READ, dict.fromkeys(kept, ("new", 2)), keys=KEYS)


def test_hints_that_an_earlier_release_has_left_for_a_removed_server_are_deleted():
    with server_dump.running(3) as servers:
        with Worker(OLD, servers, **OPTIONS) as old:
            old.sees(SYNC, True)
            servers[0].kill()
            old("cache.put_many(dict.fromkeys(keys, 'value'), 1)", keys=KEYS)
            wait_until(lambda: servers[1].ask("KEYS", "*~hints*"))
            (name,) = servers[1].ask("KEYS", "*~hints*")
            hints = servers[1].ask("DUMP", name)
            old("cache.remove_server(next(server.id for server in cache.servers() if server.state == 'down'))")
            old.sees(SYNC, True)

        # Releases before 0.5.0 kept the hints and their count.
        servers[1].ask("RESTORE", name, 0, hints, "REPLACE")
        count_field = b"hints " + name.rpartition(b":")[2]
        servers[1].ask("HSET", server_dump.METADATA_KEY, count_field, servers[1].ask("HLEN", name))

        with Worker(NEW, servers[1:], **OPTIONS) as new:
            wait_until(lambda: not any(server.ask("KEYS", "*~hints*") for server in servers[1:]))
            assert new(READ, keys=KEYS) == dict.fromkeys(KEYS, ("value", 1))


def test_both_releases_invalidate_nested_results_from_before_one_server_grew():
    options = {"signing_key": SIGNING_KEY, "near": None}
    with (
        server_dump.running(2) as servers,
        Worker(OLD, servers[:1], **options) as old,
        Worker(NEW, servers[:1], **options) as new,
    ):
        for worker, key in (old, "a"), (new, "b"):
            worker("rows.update(a='old', b='old')")
            assert worker("nested(key)", key=key) == "old"
            worker("rows.update(a='new', b='new')")

        new("cache.add_server(url)", url=servers[1].url)
        new.sees(SYNC, True)
        new("inner.invalidate('a')")
        old("inner.invalidate('b')")

        assert [old("nested('a')"), new("nested('b')")] == ["new", "new"]
