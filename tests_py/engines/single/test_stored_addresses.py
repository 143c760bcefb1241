"""An address that is stored on a server never replaces the URL that the user gave."""

import shutil
from pathlib import Path

import pytest

from distributed_consistent_cache import NoLiveNodeError
from distributed_consistent_cache._core import _ServerOps
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until


def restore(source, target):
    """Restart `target` from a backup of `source`."""
    source.ask("SAVE")
    target.kill()
    shutil.copy(Path(source.folder.name, "dump.rdb"), target.folder.name)
    target.start(saved=True)


def connections_ever(server):
    """Counts the connection that asks, too."""
    return int(server.ask("INFO", "stats").partition(b"total_connections_received:")[2].split()[0])


def fleet_of_one(server, spare):
    """Leave a membership record with only `server` on it, as earlier releases did on every single server."""
    with open_cache(server.url) as cache:
        cache.remove_server(cache.add_server(spare.url))
        assert cache.sync().converged
        assert [status.address for status in cache.servers()] == [server.url]


def test_client_of_a_restored_single_server_stays_on_it(start, connect):
    production, staging, added = start(), start(), start()
    fleet_of_one(production, start())
    with connect(production.url) as live:
        live.put("price", 100)
    restore(production, staging)
    before = connections_ever(production)
    with connect(staging.url) as trial:
        assert trial.get("price")[0] == 100
        trial.clear()
        trial.add_server(added.url)
        assert trial.put("price", 1)
        assert {status.address for status in trial.servers()} == {staging.url, added.url}
    assert connections_ever(production) == before + 1
    with connect(production.url) as live:
        assert live.get("price")[0] == 100


@pytest.mark.parametrize("restored", [1, 2])
def test_restored_members_of_a_fleet_are_refused_until_the_record_is_deleted(start, restored, connect):
    production, staging = [start(), start()], [start() for _ in range(restored)]
    with connect([server.url for server in production]) as live:
        live.put("price", 100)
    for source, target in zip(production, staging, strict=False):
        restore(source, target)
    before = [connections_ever(server) for server in production]
    urls = [server.url for server in staging]
    with pytest.raises(NoLiveNodeError, match=r"fleet that it does not belong to .* delete the key <prefix>~ring"):
        connect(urls)
    with connect(urls, connect_timeout=None) as trial:
        with pytest.raises(NoLiveNodeError):
            trial.clear()
        for server in staging:
            server.ask("DEL", "dcc:~ring")
        wait_until(lambda: {status.state for status in trial.servers()} == {"live"})
        assert trial.put("price", 1)
    assert [connections_ever(server) for server in production] == [count + 1 for count in before]


def production_and_staging(start):
    """Two fleets, each in the order of its ids. Production's record is newer, and both have the member id 0.1."""
    production, staging = [start(), start()], sorted([start(), start()], key=lambda server: server.url)
    with open_cache(production[0].url) as live:
        live.add_server(production[1].url)
        assert live.sync().converged
    with open_cache([server.url for server in staging]) as trial:
        wait_until_live(trial)
    return production, staging


@pytest.mark.fault
@pytest.mark.parametrize("restored", [0, 1])
def test_running_client_does_not_follow_a_backup_that_is_restored_under_it(start, connect, restored):
    production, staging = production_and_staging(start)
    with connect([server.url for server in staging]) as trial:
        before = connections_ever(production[1])
        restore(production[0], staging[restored])
        wait_until(lambda: any("does not belong to" in status.trouble for status in trial.servers()))
        assert trial.put("price", 1)
        assert {status.address for status in trial.servers()} == {server.url for server in staging}
    assert connections_ever(production[1]) == before + 1


@pytest.mark.fault
def test_new_client_does_not_follow_a_backup_beside_a_member_that_is_in_sync(start, connect):
    production, staging = production_and_staging(start)
    restore(production[0], staging[1])
    before = connections_ever(production[1])

    with connect([server.url for server in staging]) as trial:
        assert trial.put("price", 1)
        assert [status.address for status in trial.servers()] == [server.url for server in staging]
    assert connections_ever(production[1]) == before + 1


@pytest.mark.fault
def test_restored_server_is_down_while_its_record_cannot_be_read(start, connect, caplog):
    production, staging = production_and_staging(start)
    with connect([server.url for server in staging]) as trial:
        staging[0].options = ("--user", "default", "on", "nopass", "~*", "&*", "+@all", "-get")
        restore(production[0], staging[0])

        def has_refused_twice():
            _ServerOps.refresh(trial)
            return any(entry[1] > 1 for entry in staging[0].ask("ACL", "LOG"))

        wait_until(has_refused_twice)
        assert trial.servers()[0].state == "down"

        staging[0].ask("ACL", "SETUSER", "default", "+get")
        wait_until(lambda: "does not belong to" in caplog.text)
        assert [status.address for status in trial.servers()] == [server.url for server in staging]


def test_member_under_another_name_is_reached_by_the_given_url(start, connect):
    one, other = start(), start()
    with connect([one.url, other.url]) as first:
        assert first.sync().converged
        first.put("price", 100)
    # Only the new name leads to the server now.
    Path(one.socket).rename(f"{one.socket}-renamed")
    with connect(f"{one.url}-renamed") as second:
        assert [status.state for status in second.servers()] == ["live", "live"]
        assert second.get("price", read_quorum="all")[0] == 100


def test_member_of_another_fleet_is_not_added_under_another_name(start, connect):
    taken = start()
    other = connect([taken.url, start().url])
    wait_until_live(other)
    other.put("price", 100)
    Path(f"{taken.socket}-link").symlink_to(taken.socket)

    with pytest.raises(NoLiveNodeError, match="another fleet"):
        connect([start().url, start().url]).add_server(f"{taken.url}-link")
    assert taken.ask("EXISTS", "dcc:price") == 1


def test_other_clients_follow_when_a_single_server_becomes_a_fleet(start, connect):
    one, other = start(), start()
    with connect(one.url) as admin, connect(one.url) as worker:
        values = {f"key {number}": number for number in range(200)}
        worker.put_many(values)
        admin.add_server(other.url)
        wait_until(lambda: len(worker.servers()) == 2)
        wait_until(lambda: admin.sync().converged)
        assert other.ask("DBSIZE") > 50
        assert {key: value for key, (value, _) in worker.get_many(values).items()} == values


def test_added_server_is_reached_with_its_own_password_which_is_not_stored(start, connect):
    one, other = start("--requirepass", "first"), start("--requirepass", "second")
    urls = [one.url.replace("//", "//:first@"), other.url.replace("//", "//:second@")]
    with connect(urls[0]) as cache:
        cache.add_server(urls[1])
        wait_until(lambda: cache.sync().converged)
        assert "second" not in repr(cache.servers())
    with connect(urls, replicas=1) as cache:
        assert [status.state for status in cache.servers()] == ["live", "live"]


def test_given_server_that_the_fleet_does_not_use_is_named_in_a_warning(start, caplog, connect):
    kept, gone, new = start(), start(), start()
    connect([kept.url, gone.url]).close()
    with connect([kept.url, new.url]):
        wait_until(lambda: f"{new.url}: not used" in caplog.text)
    assert "add_server" in caplog.text
    assert f"{kept.url}: not used" not in caplog.text


def test_longer_list_of_urls_does_not_merge_a_single_server_into_a_fleet(start, caplog, connect):
    one, other = start(), start()
    with connect(one.url) as single:
        single.put("who", "one")
        with connect([one.url, other.url]) as both:
            assert ([status.address for status in both.servers()], both.get("who")[0]) == ([one.url], "one")
        wait_until(lambda: f"{other.url}: not used" in caplog.text)
        assert single.sync().converged
        assert (len(single.servers()), other.ask("DBSIZE")) == (1, 0)


def test_clear_that_the_server_has_lost_still_holds_when_it_becomes_a_fleet(start, connect):
    one = start()
    with connect(one.url) as cache:
        cache.put("old", 1)
        record = one.ask("GET", "dcc:old")
        cache.clear()
        one.ask("EVAL", "redis.call('DEL', 'dcc:~ledger') redis.call('SET', 'dcc:old', ARGV[1])", 0, record)
        cache.add_server(start().url)
        assert cache.get("old") == (None, -1)
