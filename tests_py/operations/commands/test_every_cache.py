"""`dccache fleet --all`, and what a command says about the caches and URLs that it leaves out."""

import json

import pytest

from support.connecting import open_cache, wait_until_live
from support.in_process import dccache
from support.zones import ZonedServers

ROWS = {f"row {number}": number for number in range(50)}
SECOND = "&db=2"


def fill(urls, query="", **options):
    with open_cache([url + query for url in urls], **options) as cache:
        wait_until_live(cache)
        assert cache.put_many(ROWS) == []


def run(urls, *words):
    return dccache("fleet", *words, DCCACHE_SERVERS=",".join(f"{url}&socket_timeout=20" for url in urls))


def members(urls):
    caches = json.loads(run(urls, "status", "--all", "--json").stdout)["caches"]
    return {(cache["database"], cache["prefix"]): [server["zone"] for server in cache["servers"]] for cache in caches}


@pytest.fixture
def fleet(start_server):
    started = ZonedServers(start_server, "abc")
    fill(started.urls)
    return started


def test_other_caches_are_named_or_covered(fleet):
    assert run(fleet.urls, "status").stderr == ""
    fill(fleet.urls, prefix="celery:")
    fill(fleet.urls, SECOND)

    assert '"celery:", "dcc:" in database 2' in run(fleet.urls, "ready").stderr
    assert members(fleet.urls).keys() == {(0, "dcc:"), (0, "celery:"), (2, "dcc:")}

    fleet.servers[0].ask("DEL", "celery:~ledger")
    assert run(fleet.urls, "ready").returncode == 0
    assert run(fleet.urls, "ready", "--all").stdout.startswith('not ready: "celery:"')


def test_cache_that_cannot_be_opened_prevents_every_change(fleet):
    fill(fleet.urls[:1], prefix="alone:")
    done = run(fleet.urls, "remove", "0", "--all")

    assert (done.returncode, '"alone:"' in done.stderr) == (1, True)
    assert "3 servers, all live" in run(fleet.urls, "ready").stdout


def test_url_outside_the_fleet_is_named_and_one_of_another_cache_is_refused(fleet, start_server):
    outsider = f"{start_server().url}?zone=d"
    assert "left out" in " ".join(run([*fleet.urls, outsider], "ready").stderr.split())

    fill([outsider])
    done = run([*fleet.urls, outsider], "ready")
    assert (done.returncode, "separate" in done.stderr) == (1, True)


def test_one_url_of_the_production_setup_is_enough(fleet):
    assert run([f"{fleet.urls[2]}&replicas=3&write_quorum=majority"], "repair").returncode == 0


@pytest.mark.slow
def test_commands_before_a_restart_say_that_it_would_break_the_majority(fleet):
    urls = [f"{url}&write_quorum=majority" for url in fleet.urls]
    assert "write_quorum" in run(urls, "ready", "--all").stdout
    assert [run(given, "step-back", urls[0], "--all").returncode for given in (fleet.urls, urls)] == [0, 3]


@pytest.mark.slow
def test_ids_are_translated_by_address(fleet, start_server):
    # Here, the server of zone b has the id 0.
    fill(fleet.urls[1:], SECOND)
    for words in (["add", f"{start_server().url}?zone=d"], ["add", fleet.urls[0]], ["zones", "2=e"], ["remove", "1"]):
        done = run(fleet.urls, *words, "--all")
        assert done.returncode == 0, done

    assert [sorted(zones) for zones in members(fleet.urls).values()] == [["a", "d", "e"]] * 2
    with open_cache(fleet.urls[2] + SECOND) as cache:
        assert len(cache.get_many(ROWS)) == len(ROWS)
