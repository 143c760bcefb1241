"""What one release stored, the other reads and can invalidate: side by side, and after a rollback."""

import contextlib
import itertools
import random

import pytest

from compat import server_dump
from compat.sample_data import SIGNING_KEY, VALUES
from support.helpers import wait_until

from .builds import MARKS, NEW, OLD, Worker
from .kinds import COUNTERS, KINDS

pytestmark = MARKS

SITES = {
    "single": (1, {}),
    "single signed": (1, {"signing_key": SIGNING_KEY, "compression": "zstd"}),
    "fleet": (3, {"signing_key": SIGNING_KEY}),
}

MEMOIZED = [kind for name, kind in KINDS.items() if name.startswith("memoize")]

_numbers = itertools.count()


def new_key():
    return f"row:{next(_numbers)}"


def change(key, value, *workers):
    for worker in workers:
        worker("rows.update({key: value})", key=key, value=value)


def is_readable(kind, writer, reader):
    """Return False for a memoized result in the old release, which cannot check the code that computed it."""
    return not (kind in MEMOIZED and (writer.build, reader.build) == (NEW, OLD))


@pytest.fixture(scope="module", params=SITES)
def site(request):
    count, options = SITES[request.param]
    with (
        server_dump.running(count) as servers,
        Worker(OLD, servers, **options) as old,
        Worker(NEW, servers, **options) as new,
    ):
        yield old, new


@pytest.fixture(params=["old first", "new first"])
def workers(request, site):
    return site if request.param == "old first" else site[::-1]


@contextlib.contextmanager
def own_site(name):
    """Yield servers for one test, and a function that starts a worker on them."""
    count, options = SITES[name]
    with server_dump.running(count) as servers:
        yield servers, lambda build: Worker(build, servers, **options)


def catch_up(*workers):
    """Wait until these workers know of each other's earlier writes, clears included.

    After a clear, a near cache may hold a miss for a namespace's generation key. The write to `admins` creates those
    keys again, so that a later write to the namespace can be read at once.
    """
    # A sweep can delete an entry before a heartbeat reports the clear. Until then, writes go to the old namespace.
    wait_until(lambda: len({worker("cache.get('dcc:namespace:users')") for worker in workers}) == 1)

    for writer, reader in itertools.permutations(workers):
        for client in ("cache", "admins", "backend.cache"):
            key = new_key()
            reader(f"{client}.get(key)", key=key)
            writer(f"{client}.set(key, 1)", key=key)
            reader.sees(f"{client}.get_value(key)", 1, key=key)


@pytest.mark.parametrize("name", KINDS)
def test_an_entry_is_read_and_invalidated_by_the_other_release(workers, name):
    (writer, other), kind = workers, KINDS[name]
    for invalidation in kind.invalidations:
        key = new_key()
        change(key, "cached", writer)
        writer(kind.store, key=key)
        change(key, "changed", writer, other)
        readers = (other, writer) if is_readable(kind, writer, other) else (writer, writer)
        assert [worker(kind.read, key=key) for worker in readers * 2] == ["cached"] * 4, invalidation
        other(invalidation, key=key)
        for worker in (writer, other):
            worker.sees(kind.read, "changed", key=key, after=invalidation)
        if ".clear(" in invalidation:
            catch_up(writer, other)


@pytest.mark.parametrize("kind", MEMOIZED, ids=lambda kind: kind.read)
def test_old_release_computes_a_memoized_result_once_more_and_both_share_that(site, kind):
    (old, new), key = site, new_key()
    change(key, "new", new)
    new(kind.store, key=key)
    change(key, "old", old)
    assert old(kind.read, key=key) == "old"

    change(key, "changed", old, new)
    catch_up(old, new)
    assert [worker(kind.read, key=key) for worker in (new, old) * 2] == ["old"] * 4


@pytest.mark.parametrize("suffix", ["", "{tag}"])
def test_result_of_a_closure_is_invalidated_by_the_other_release(workers, suffix):
    reader, other = workers
    for invalidation in ("invalidate(key)", "invalidate_all()", "refresh(key)", "prime(rows[key], key)"):
        key = new_key() + suffix
        change(key, "cached", reader)
        reader("closure(key)", key=key)
        change(key, "changed", reader, other)
        assert reader("closure(key)", key=key) == "cached", invalidation

        other(f"closure.{invalidation}", key=key)
        for worker in workers:
            worker.sees("closure(key)", "changed", key=key, after=invalidation)


def test_first_write_after_the_other_releases_clear_finds_no_value():
    with own_site("single") as ((server,), start), start(OLD) as old, start(NEW) as new:
        # No client can sweep, so the cleared records stay.
        server.ask("SET", "dcc:~repairs", "another client", "EX", 600)

        for writer, other in itertools.permutations([old, new]):
            counter, lock = new_key(), new_key()
            writer("cache.incr(key, 10)", key=counter)
            other("cache.clear()")
            assert writer("cache.incr(key)", key=counter) == 1

            assert writer("cache.add(key, 1)", key=lock)
            other("cache.clear()")
            assert writer("cache.add(key, 2)", key=lock)


def test_old_release_reads_a_row_with_an_old_time_that_was_loaded_after_its_clear():
    changed = 1_700_000_000_000_000
    with own_site("single") as (_, start), start(OLD) as old, start(NEW) as new:
        key = new_key()
        old("cache.clear()")
        assert new("cache.put(key, 'Ada', changed)", key=key, changed=changed)
        assert old("cache.get(key)", key=key) == ("Ada", changed)


def test_values_keep_their_type_timestamp_and_ttl(workers):
    writer, other = workers
    prefix, values = new_key(), VALUES | {"large": random.randbytes(300_000)}
    values = {prefix + name: value for name, value in values.items()}
    writer("cache.put_many(values, 7, ttl=TTL)", values=values)
    found = other("cache.get_many(list(values))", values=values)
    assert {key: (type(value), value, stamp) for key, (value, stamp) in found.items()} == {
        key: (type(value), value, 7) for key, value in values.items()
    }
    assert 3000 < other("cache.ttl(key)", key=f"{prefix}int") <= 3601


def test_the_ttl_of_a_result_is_read_and_changed_by_the_other_release(workers):
    (writer, other), key = workers, new_key()
    writer("cache.get_or_compute(key, lambda: 'cached', ttl=None)", key=key)
    assert other("cache.ttl(key)", key=key) is None
    for worker, reader, hours in [(other, writer, 5), (writer, other, 3), (other, writer, 1), (other, writer, 9)]:
        assert worker("cache.touch(key, hours * 3600)", key=key, hours=hours)
        reader.sees("round((cache.ttl(key) or 0) / 3600), cache.get_value(key)", (hours, "cached"), key=key)


def test_a_tombstone_rejects_the_other_releases_late_put(workers):
    (writer, other), key = workers, new_key()
    writer("cache.remove(key, 9)", key=key)
    assert other("cache.put(key, 'late', 8), cache.put(key, 'next', 10)", key=key) == (False, True)


@pytest.mark.parametrize("is_refilled", [False, True])
def test_a_set_after_a_miss_loses_to_the_other_releases_delete(workers, is_refilled):
    (slow, other), key = workers, new_key()
    assert slow("backend.get(key)", key=key) is None
    other("backend.delete(key)", key=key)
    if is_refilled:
        assert other("backend.set(key, 'new', TTL)", key=key)

    assert slow("backend.set(key, 'old', TTL)", key=key) is False
    # A rejected set also deletes the other value.
    other.sees("backend.get(key)", None, key=key)


def test_an_add_after_a_miss_does_not_lose_to_the_other_releases_unlock(workers):
    (waiter, holder), key = workers, new_key()
    assert waiter("backend.get(key)", key=key) is None
    assert holder("backend.add(key, 'held', TTL), backend.delete(key)", key=key) == (True, True)
    assert waiter("backend.add(key, 'taken', TTL)", key=key)


def test_the_old_releases_slow_set_loses_to_a_delete_whose_tombstone_has_expired():
    with own_site("single") as ((server,), start), start(OLD) as old, start(NEW) as new:
        assert old("backend.get('key')") is None
        new("backend.delete('key')")
        assert server.ask("PEXPIRE", "site::1:key", 1100)
        wait_until(lambda: not server.ask("EXISTS", "site::1:key"))
        assert old("backend.set('key', 'old', TTL)") is False


def test_deletes_beyond_the_memory_budget_reach_the_old_releases_values_and_pages():
    page = "backend.get_or_set('page', lambda: backend.get_or_set('item', lambda: rows['item'], TTL), TTL)"
    with own_site("single") as ((server,), start):
        server.ask("CONFIG", "SET", "maxmemory", "8mb")
        with start(OLD) as old, start(NEW) as new:
            change("item", "cached", old)
            assert old(f"backend.set('row', 1, TTL), backend.get('row'), {page}") == (True, 1, "cached")
            change("item", "changed", old)
            assert old(page) == "cached"
            # The page outlives its item.
            assert server.ask("DEL", "site::1:item")

            new("backend.delete_many(['row', 'item', *(f'{number:01500}' for number in range(900))])")
            assert not server.ask("EXISTS", "site::1:item")
            old.sees(f"backend.get('row'), {page}", (None, "changed"))


@pytest.mark.parametrize("name", COUNTERS)
def test_both_releases_add_to_one_counter(workers, run_threads, name):
    key = new_key()
    assert [worker(COUNTERS[name], key=key) for worker in workers * 2] == [1, 2, 3, 4]
    counts = run_threads(2, lambda number: workers[number](f"[{COUNTERS[name]} for _ in range(20)]", key=key))
    assert sorted(counts[0] + counts[1]) == list(range(5, 45))


def test_a_key_is_added_by_one_release_at_a_time(workers):
    key = new_key()
    for holder, other in (workers, workers[::-1]):
        assert holder("backend.add(key, 'held', TTL)", key=key)
        assert not other("backend.add(key, 'taken', TTL)", key=key)
        assert holder("backend.delete(key)", key=key)


def test_a_computation_is_shared_with_the_other_release(workers):
    (first, second), key = workers, new_key()
    first("begin(key, 'first')", key=key)
    assert first("computation.began.wait(60)")
    second("begin(key, 'second')", key=key)
    assert not second("computation.began.wait(0.2)")
    assert [worker("computation.finish()") for worker in workers] == ["first", "first"]


@pytest.mark.parametrize("invalidation", ["cache.delete(key)", "cache.clear_tag(key)", "cache.clear()"])
def test_a_late_result_loses_to_the_other_releases_invalidation(workers, invalidation):
    (slow, other), key = workers, new_key()
    slow("begin(key, 'outdated')", key=key)
    assert slow("computation.began.wait(60)")
    other(invalidation, key=key)
    assert slow("computation.finish()") == "outdated"
    assert other("cache.get_value(key)", key=key) is None
    slow.sees("cache.get_value(key)", None, key=key)
    catch_up(slow, other)


def test_a_result_loses_to_the_other_releases_clear_of_a_tag_that_it_adds_later(workers):
    slow, other = workers
    key = new_key()
    tag = new_key()
    slow("cache.get_or_compute(key, lambda: cache.add_tags(key), ttl=TTL)", key=new_key())

    slow("begin(key, 'outdated', [tag])", key=key, tag=tag)
    assert slow("computation.began.wait(60)")
    other("cache.clear_tag(tag)", tag=tag)
    assert slow("computation.finish()") == "outdated"
    assert other("cache.get_value(key)", key=key) is None


def test_a_snapshot_is_restored_by_the_other_release(workers, tmp_path):
    (writer, other), stored, computed = workers, new_key(), new_key()
    writer("cache.set(a, 1), cache.get_or_compute(b, lambda: 2, ttl=TTL)", a=stored, b=computed)
    writer("cache.save(path) and None", path=tmp_path / "saved")
    read = "[loaded.get_value(key) for loaded in [load_snapshot(path)] for key in keys]"
    assert other(read, path=tmp_path / "saved", keys=[stored, computed]) == [1, 2]


@pytest.mark.parametrize("name", SITES)
def test_each_release_takes_over_the_others_entries_in_an_upgrade_and_a_rollback(name):
    # Only invalidations of one key, so that the other entries stay for the next release.
    kept, invalidated, counters = {}, {}, {new_key(): count for count in COUNTERS.values()}
    with own_site(name) as (_, start):
        for step, build in enumerate([OLD, NEW, OLD, NEW], 1):
            with start(build) as worker:
                for key, kind in invalidated.items():
                    change(key, "changed", worker)
                    assert worker(kind.read, key=key) == "changed", kind
                for key, kind in kept.items():
                    change(key, "changed", worker)
                    is_rolled_back = build == OLD and kind in MEMOIZED
                    assert worker(kind.read, key=key) == ("changed" if is_rolled_back else "cached"), kind
                    worker(kind.invalidations[0], key=key)
                invalidated, kept = kept, {new_key(): kind for kind in KINDS.values()}
                for key, kind in kept.items():
                    change(key, "cached", worker)
                    worker(kind.store, key=key)
                assert [worker(count, key=key) for key, count in counters.items()] == [step] * len(counters)


@pytest.mark.parametrize("name", ["single signed", "fleet"])
def test_a_new_epoch_drops_results_and_keeps_what_the_old_release_stored(name):
    compute = "[cache.get_or_compute(key, lambda: 1, ttl=TTL) for key in keys]"
    stored = {"session": "kept", "overwritten": "kept", "swapped": "kept", "counter": 1}
    read = "{key: cache.get_value(key) for key in keys}"

    def epochs():
        return [server.ask("HGET", "dcc:~ledger", "epoch") for server in servers]

    with own_site(name) as (servers, start):
        with start(NEW) as new, start(OLD) as old:
            new(compute, keys=["removed", "touched", "overwritten", "swapped"])
            old("cache.set('session', 'kept'), cache.set('overwritten', 'kept'), cache.incr('counter')")
            assert old("cache.compare_and_put('swapped', 'kept', cache.get('swapped')[1])")
            assert old("cache.touch('touched', 600)")
            wait_until(lambda: all(epochs()))
            for server in servers:
                server.ask("SAVE")
            old("cache.remove_many(['removed', 'touched'])")
        before = epochs()
        for server in servers:
            server.kill()
        for server in servers:
            server.start(saved=True)
        with start(NEW) as new:
            wait_until(lambda: not set(epochs()) & set(before))
            new.sees(read, stored, keys=stored)
            assert new(read, keys=["removed", "touched"]) == {"removed": None, "touched": None}
            new.sees("cache.get_or_compute('removed', lambda: 2, ttl=TTL), cache.get_value('removed')", (2, 2))
            with start(OLD) as old:
                old.sees(read, stored | {"removed": 2}, keys=[*stored, "removed"])
                assert old("cache.sync().converged")
        # A later upgrade must not find an earlier epoch.
        before = epochs()
        with start(OLD) as old:
            assert old("cache.incr('counter'), cache.sync().converged") == (2, True)
            old("cache.clear()")
        assert epochs() == before


@pytest.mark.parametrize(("writing", "repairing"), [(OLD, NEW), (NEW, OLD)], ids=["old writes", "new writes"])
def test_a_member_that_missed_writes_is_repaired_by_the_other_release(writing, repairing):
    keys = [new_key() for _ in range(30)]
    with own_site("fleet") as (servers, start):
        with start(writing) as writer:
            writer("[cache.get_or_compute(key, lambda: 'old', ttl=TTL) for key in keys]", keys=keys)
            servers[0].ask("SAVE")
            servers[0].kill()
            writer.sees("[server.state for server in cache.servers()].count('down')", 1)
            writer("cache.remove_many(keys[:15], write_quorum='one')", keys=keys)
            writer("cache.put_many(dict.fromkeys(keys[15:], 'new'), write_quorum='one')", keys=keys)
        servers[0].start(saved=True)
        with start(repairing) as other:
            other.sees("cache.sync().converged, {server.state for server in cache.servers()}", (True, {"live"}))
            servers[1].kill()
            other.sees("[cache.get_value(key) for key in keys]", [None] * 15 + ["new"] * 15, keys=keys)


def test_locks_exclude_the_other_release(workers):
    first, second = workers
    name = new_key()
    take = "rows.setdefault(name, cache.lock(name, TTL)).acquire(blocking=False)"

    for holder, rival in ((first, second), (second, first)):
        assert holder(take, name=name)
        holder("rows[name].extend()", name=name)
        assert not rival(take, name=name)
        holder("rows[name].release()", name=name)


def test_django_lock_is_released_by_its_token_in_the_other_release(workers):
    first, second = workers
    name = new_key()
    assert first("backend.lock(name).acquire(token='mine')", name=name)
    assert not second("backend.lock(name).acquire(blocking=False)", name=name)
    second("backend.lock(name).do_release('mine')", name=name)
    assert first("backend.lock(name).acquire(blocking=False)", name=name)
