"""`dccache fleet --all`, and what a command says about the caches and URLs that it leaves out."""

import json
from unittest import mock

import pytest

from distributed_consistent_cache._cli import fleet as fleet_command
from distributed_consistent_cache._cli.watch_service import AllServices
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until
from support.in_process import dccache
from support.zones import ZonedServers

ROWS = {f"row {number}": number for number in range(50)}
SECOND = "&db=2"


def fill(urls, query="", **options):
    with open_cache([url + query for url in urls], **options) as cache:
        wait_until_live(cache)
        assert cache.put_many(ROWS) == []


def run(urls, *words, **variables):
    listed = ",".join(f"{url}&socket_timeout=20" for url in urls)
    return dccache("fleet", *words, DCCACHE_SERVERS=listed, **variables)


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

    assert '"celery:", "dcc:" in database 2' in run(fleet.urls, "status").stderr
    assert members(fleet.urls).keys() == {(0, "dcc:"), (0, "celery:"), (2, "dcc:")}

    fleet.servers[0].ask("DEL", "celery:~ledger")
    assert run(fleet.urls, "ready", "--prefix", "dcc:").returncode == 0
    assert run(fleet.urls, "ready").stdout.startswith('not ready: "celery:"')
    assert run(fleet.urls, "ready", DCCACHE_PREFIX="dcc:").stdout.startswith('not ready: "celery:"')

    assert run(fleet.urls, "repair").returncode == 0
    assert run(fleet.urls, "ready").returncode == 0


@pytest.mark.parametrize("selected", ["dcc:", "unused:"])
def test_ready_and_repair_cover_a_cache_that_their_only_url_has_lost(fleet, selected):
    fill(fleet.urls, prefix="celery:")
    restarted = fleet.servers[0]
    restarted.ask("DEL", *restarted.ask("KEYS", "celery:*"))

    assert run(fleet.urls[:1], "ready", DCCACHE_PREFIX=selected).stdout.startswith('not ready: "celery:"')
    assert run(fleet.urls[:1], "repair", DCCACHE_PREFIX=selected).returncode == 0
    assert len(restarted.ask("KEYS", "celery:row*")) == len(ROWS)
    assert run(fleet.urls[:1], "ready", DCCACHE_PREFIX=selected).returncode == 0


def test_repair_service_refills_a_cache_that_its_only_url_has_lost(fleet, stack):
    fill(fleet.urls, prefix="celery:")
    restarted = fleet.servers[0]
    restarted.ask("DEL", *restarted.ask("KEYS", "celery:*"))

    services = AllServices([f"{fleet.urls[0]}&socket_timeout=20"], "dcc:", None)
    stack.callback(services.close)
    assert not any(service.is_unused for service in services.poll().values())
    wait_until(lambda: services.poll() and len(restarted.ask("KEYS", "celery:row*")) == len(ROWS))


def test_remove_moves_every_cache_unless_a_prefix_is_typed(fleet):
    fill(fleet.urls, prefix="celery:")

    assert run(fleet.urls, "remove", "2").returncode == 0
    assert members(fleet.urls[:2]) == {(0, "dcc:"): ["a", "b"], (0, "celery:"): ["a", "b"]}
    assert run(fleet.urls[:2], "remove", "1", "--prefix", "dcc:").returncode == 0
    assert members(fleet.urls[:1]) == {(0, "dcc:"): ["a"], (0, "celery:"): ["a", "b"]}


def test_remove_finds_a_cache_that_only_the_leaving_server_has(fleet):
    fill(fleet.plain_urls[2:], prefix="blog:")

    done = run(fleet.urls[:1], "remove", "2")
    assert (done.returncode, '"blog:" may lose entries' in done.stderr) == (1, True)
    assert members(fleet.urls[:1]) == {(0, "dcc:"): ["a", "b", "c"]}


def test_remove_with_a_prefix_that_has_no_cache_names_the_others(fleet):
    done = run(fleet.urls, "remove", "2", DCCACHE_PREFIX="shop:")
    assert (done.returncode, 'They have "dcc:"' in " ".join(done.stderr.split())) == (1, True)


def test_command_on_the_only_cache_prints_its_own_result(fleet):
    assert "caches" not in json.loads(run(fleet.urls, "repair", "--json").stdout)
    assert run(fleet.urls, "ready").stdout == "ready: 3 servers, all live\n"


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
def test_commands_before_a_restart_say_that_it_would_break_the_majority(start_server):
    fleet = ZonedServers(start_server, "abc")
    fill(fleet.urls, replicas=2)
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


def test_stray_prefix_is_left_out_with_a_note(fleet, start_server):
    with open_cache(fleet.urls[1], prefix="stray:") as shell:
        shell.get("price")

    for words in ["ready"], ["add", f"{start_server().url}?zone=d"], ["remove", "1"]:
        done = run(fleet.urls, *words, "--all")
        assert (done.returncode, '"stray:" is left out' in done.stderr) == (0, True), words


def test_prefix_that_a_server_denies_is_retired_unless_an_application_uses_it(fleet):
    fill(fleet.urls, prefix="retired:", report_interval=None)
    fleet.servers[0].ask("ACL", "SETUSER", "default", "resetkeys", "~dcc:*", "~used:*")
    done = run(fleet.urls, "ready", "--all")
    assert (done.returncode, '"retired:" is left out' in done.stderr) == (0, True)

    with open_cache(fleet.urls, prefix="used:", report_interval=0.1) as used:
        wait_until_live(used)
        fleet.servers[0].ask("ACL", "SETUSER", "default", "resetkeys", "~dcc:*")
        wait_until(lambda: used.set("visit", 1) and run(fleet.urls, "ready", "--all").returncode == 3)


def test_repair_service_becomes_ready_again_beside_stray_and_retired_prefixes(fleet, stack):
    fill(fleet.urls, prefix="retired:", report_interval=None)
    with open_cache(fleet.urls[1], prefix="stray:") as shell:
        shell.get("price")
    service = AllServices([f"{url}&timeout=20" for url in fleet.urls], "dcc:", None)
    stack.callback(service.close)
    wait_until(lambda: len(service.poll()) == 3 and service.readiness().is_ready)

    for server in fleet.servers:
        server.ask("ACL", "SETUSER", "default", "resetkeys", "~dcc:*")
    wait_until(lambda: service.poll() and "retired:" not in service.readiness().reason)
    assert service.readiness().is_ready


@pytest.mark.parametrize("action", ["add", "remove"])
def test_change_that_ctrl_c_has_stopped_halfway_is_finished_by_repeating_it(fleet, start_server, action):
    fill(fleet.urls, prefix="celery:")
    words = action, f"{start_server().url}?zone=d" if action == "add" else "2", "--all"
    with mock.patch.object(fleet_command, "_repair", side_effect=KeyboardInterrupt):
        done = run(fleet.urls, *words)
    assert (done.returncode, "again" in done.stderr, "is made" in done.stderr) == (130, True, False)

    assert run(fleet.urls, *words).returncode == 0
    assert list(members(fleet.urls).values()) == [list("abcd" if action == "add" else "ab")] * 2


def test_stray_prefix_blocks_neither_a_new_fleet_nor_a_command_with_one_url(start_server):
    urls = ZonedServers(start_server, "abc").urls
    with open_cache(urls[1], prefix="stray:") as shell:
        shell.get("price")
    assert run(urls, "ready", "--all").returncode == 0

    fill(urls)
    assert run(urls[1:2], "replicas", "3", "--all").returncode == 0


def test_remove_needs_force_beside_a_cache_of_another_login(fleet):
    fill(fleet.urls, prefix="blog:")
    for server in fleet.servers:
        server.ask("ACL", "SETUSER", "default", "resetkeys", "~dcc:*")

    done = run(fleet.urls, "remove", "0", "--all")
    assert (done.returncode, "--force" in done.stderr) == (1, True)
    assert run(fleet.urls, "remove", "0", "--all", "--force").returncode == 0


@pytest.mark.parametrize("options", [(), ("--all",)])
def test_fleet_with_mixed_databases_is_still_found_after_its_last_server_is_replaced(start_server, options):
    first, second, third, new = ZonedServers(start_server, "abcc").urls
    fill([f"{first}&db=0", second, third + SECOND])

    assert run([first, second, third + SECOND], "add", new, *options).returncode == 0
    assert run([first, second, third + SECOND], "remove", "2", *options).returncode == 0
    with open_cache([first, second, new + SECOND]) as cache:
        assert len(cache.get_many(ROWS)) == len(ROWS)
