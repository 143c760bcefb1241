"""Members of a fleet that fail over, refuse writes, pause, or evict the membership record."""

import contextlib

import pytest

from distributed_consistent_cache import Cache
from support import servers, topologies
from support.connecting import TIMEOUT_SECONDS, wait_until_live
from support.helpers import wait_until


def replicate(replica, primary):
    replica.ask("REPLICAOF", "127.0.0.1", primary.port)
    wait_until(lambda: b"master_link_status:up" in replica.ask("INFO", "replication"))


def test_member_with_older_data_under_the_same_run_id_is_resynced():
    with contextlib.ExitStack() as stack:
        first, second, standby = (
            stack.enter_context(contextlib.closing(topologies.Node('save ""', "repl-diskless-sync-delay 0")))
            for _ in range(3)
        )
        urls, options = (
            [first.url, second.url],
            {"replicas": 2, "unsigned": True, "timeout": TIMEOUT_SECONDS, "near": None},
        )
        cache, keys = stack.enter_context(Cache.connect(urls, **options)), [f"row {number}" for number in range(100)]
        wait_until_live(cache)
        cache.put_many(dict.fromkeys(keys, "old"), 1)
        replicate(standby, first)
        standby.ask("REPLICAOF", "NO", "ONE")
        # Its journal ends with it, so only a resync can repair the member.
        with Cache.connect(urls, **options) as writer:
            writer.put_many(dict.fromkeys(keys, "new"), 2)
        cache.close()
        replicate(first, standby)
        first.ask("REPLICAOF", "NO", "ONE")
        late = stack.enter_context(Cache.connect(urls, **options))
        assert ("old", 1) not in late.get_many(keys).values()
        wait_until_live(late)
        assert all(b"new" in record for record in first.ask("MGET", *(f"dcc:{key}" for key in keys)))


def test_member_that_refuses_writes_does_not_stop_the_repair_of_others(start):
    site = start(3)
    cache = site.connect(replicas=2, near=None)
    by_url = {server.url: server for server in site.servers}
    refusing, _, away = (by_url[server.address] for server in cache.servers())
    cache.put_many(dict.fromkeys(map(str, range(100)), "old"))
    keys = [key for key in map(str, range(100)) if not refusing.ask("EXISTS", f"dcc:{key}")]
    refusing.ask("CONFIG", "SET", "min-replicas-to-write", 1)
    away.ask("SAVE")
    away.kill()
    cache.put_many(dict.fromkeys(keys, "new"))
    away.start(saved=True)
    wait_until(lambda: all(b"new" in (record or b"") for record in away.ask("MGET", *(f"dcc:{key}" for key in keys))))


def test_new_client_reads_no_removed_server_after_the_membership_record_was_evicted(start):
    site = start(3)
    keys = [f"row {number}" for number in range(30)]
    with site.connect() as cache:
        cache.put_many(dict.fromkeys(keys, "old"), 1)
        cache.remove_server(2)
        wait_until(lambda: cache.sync().converged and len(cache.servers()) == 2)
        cache.put_many(dict.fromkeys(keys, "new"), 2)
    assert site.ask("DEL", "dcc:~ring") == [1, 1, 1]

    late = site.connect()
    assert (len(late.servers()), late.get_many(keys)) == (2, dict.fromkeys(keys, ("new", 2)))
    wait_until(lambda: sum(site.ask("EXISTS", "dcc:~ring")) == 2)


@pytest.mark.timing
def test_concurrent_increments_return_distinct_numbers_after_a_member_was_paused(start, run_threads):
    site = start(2)
    clients = [site.connect(write_quorum="one", timeout=0.5) for _ in range(3)]
    for paused in site.servers:
        paused.stop()
        for client in clients:
            client.put("written meanwhile", 1)
            wait_until(lambda client=client: "down" in [server.state for server in client.servers()])
        clients[0].incr("visits")
        paused.resume()
        wait_until(lambda: all(server.state != "down" for client in clients for server in client.servers()))

        def count(number):
            numbers = []
            while len(numbers) < 50 or any(server.state != "live" for client in clients for server in client.servers()):
                numbers.append(clients[number].incr("visits"))
            return numbers

        numbers = [number for own in run_threads(3, count) for number in own]
        assert len(set(numbers)) == len(numbers)


def test_member_that_becomes_a_replica_is_down_for_a_client_that_only_reads(start):
    site = start(2)
    cache, keys = site.connect(near=None), [f"row {number}" for number in range(100)]
    cache.put_many(dict.fromkeys(keys, 1))
    demoted = site.servers[1]

    def status():
        return next(server for server in cache.servers() if server.address == demoted.url)

    # Without a link to its primary, it keeps its data and its connections.
    demoted.ask("REPLICAOF", "127.0.0.1", servers.free_port())
    wait_until(lambda: status().state == "down" and "replica" in " ".join(status().advice))
    assert len(cache.get_many(keys)) == len(keys)
    demoted.ask("REPLICAOF", "NO", "ONE")
    wait_until_live(cache)


@pytest.mark.timing
def test_close_stops_a_repair_and_another_client_completes_it(start):
    site = start(2)
    emptied, count = site.servers[1], 20_000
    cache = site.connect(near=None)
    cache.put_many((f"row:{number}", number) for number in range(count))
    emptied.kill()
    emptied.start()
    wait_until(lambda: emptied.ask("DBSIZE") > 100)

    cache.close()
    wait_until(lambda: b"name=dcc" not in b"".join(site.ask("CLIENT", "LIST")))
    assert emptied.ask("DBSIZE") < count

    site.connect(near=None)
    assert emptied.ask("DBSIZE") >= count
