"""`dccache fleet ready`, the repair service's `/readyz`, and what `fleet status` says without a cache."""

import contextlib
import json
import select
import signal
import socket
import subprocess
import sys

import pytest

from distributed_consistent_cache._cli.readiness import Address
from support import servers
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until
from support.in_process import dccache
from support.services import get

COMMAND = [sys.executable, "-m", "distributed_consistent_cache", "fleet"]
ROWS = {f"private-key-{number}": number for number in range(200)}


@pytest.fixture
def three(start_server):
    return [start_server() for _ in range(3)]


def urls_of(fleet):
    return ",".join(server.url for server in fleet)


def fill(urls, **options):
    """Create the cache, and leave it without a client."""
    with open_cache(urls, decode="plain", **options) as cache:
        wait_until_live(cache)
        assert cache.put_many(ROWS) == []


def ready(urls, *arguments):
    """Whether `fleet ready` succeeds, and its reason."""
    done = dccache("fleet", "ready", "--json", *arguments, DCCACHE_SERVERS=urls)
    answer = json.loads(done.stdout)
    assert done.returncode == (0 if answer["ready"] else 3)
    return answer["ready"], answer["reason"]


def becomes_ready(urls, *arguments):
    """A server on a busy machine can miss one timeout."""
    return ready(urls, *arguments, "--wait", "60")[0]


def assert_not_ready(reason, urls, *arguments):
    """A server on a busy machine can miss a timeout, which gives another reason."""
    for _ in range(20):
        is_ready, found = ready(urls, *arguments)
        assert not is_ready, found
        if reason in found:
            return
    pytest.fail(found)


def test_new_fleet_is_ready_and_stays_empty(three):
    assert becomes_ready(urls_of(three), three[0].url)
    assert becomes_ready(urls_of(three))
    assert [server.ask("DBSIZE") for server in three] == [0, 0, 0]


def test_status_tells_a_new_fleet_from_silent_servers(three):
    def status():
        done = dccache("fleet", "status", "--json", DCCACHE_SERVERS=urls_of(three))
        said = json.loads(done.stdout)
        assert done.returncode == (0 if said.get("new") else 1)
        return said

    wait_until(lambda: status()["new"])

    for server in three[1:]:
        server.kill()
    wait_until(lambda: len(status().get("silent", [])) == 2)
    said = status()
    assert not said["new"]
    assert "may hold the cache" in said["error"]
    assert [server.url in said["error"] for server in three[1:]] == [True, True]


def test_only_the_dead_server_is_unready(three):
    fill(urls_of(three))
    three[0].kill()

    assert_not_ready("down", urls_of(three), three[0].url)
    assert_not_ready("down", urls_of(three))
    assert becomes_ready(urls_of(three), three[1].url)


@pytest.mark.fault
@pytest.mark.parametrize("saved", [False, True], ids=["empty", "from a snapshot"])
def test_restarted_server_is_unready_until_it_is_repaired(three, saved):
    fill(urls_of(three))
    three[0].ask("SAVE")
    three[0].kill()
    three[0].start(saved=saved)

    assert_not_ready("just come back" if saved else "resync", urls_of(three), three[0].url)
    with open_cache(urls_of(three)):
        assert becomes_ready(urls_of(three), three[0].url)


def test_empty_server_of_a_filled_fleet_never_passes_for_a_new_fleet(three):
    fill(urls_of(three))
    three[0].kill()
    three[0].start()

    assert_not_ready('They have "dcc:"', urls_of(three), three[0].url, "--prefix", "typo:")
    assert_not_ready("list all its servers", "", three[0].url)
    for server in three[1:]:
        server.kill()
    assert_not_ready("2 of 3 servers cannot be asked", urls_of(three), three[0].url)


def test_server_outside_the_fleet_is_unready(three):
    assert_not_ready("not among its URLs", urls_of(three[:2]), three[2].url)

    fill(urls_of(three[:2]))
    assert_not_ready("not a member", urls_of(three[:2]), three[2].url)
    assert_not_ready("not a member", urls_of(three), three[2].url)


def test_wrong_password_is_unready_and_is_not_printed(start_server):
    fleet = [start_server("--requirepass", "right") for _ in range(2)]
    urls = urls_of(fleet).replace("unix://", "unix://:not-this-one@")

    assert_not_ready("password", urls, fleet[0].url)
    assert "not-this-one" not in ready(urls, fleet[0].url)[1]


def test_joining_server_is_unready_and_the_others_are_ready_while_keys_move(three, start_server):
    fill(urls_of(three))
    joining = start_server()
    with open_cache(urls_of(three)) as cache:
        # The keys cannot move while a member is down.
        three[2].kill()
        cache.add_server(joining.url)

    assert becomes_ready(urls_of(three), three[0].url)
    assert_not_ready(joining.url, urls_of(three), joining.url)


def test_servers_with_zones_are_judged_alike(three):
    zoned = [f"{server.url}?zone={zone}" for server, zone in zip(three, "abc", strict=True)]
    urls = ",".join(zoned)
    assert becomes_ready(urls, zoned[0])

    fill(urls)
    three[0].kill()
    three[0].start()
    assert_not_ready("resync", urls, zoned[0])
    assert becomes_ready(urls, three[1].url)


@pytest.mark.timing
def test_change_of_replicas_holds_up_a_restart_but_leaves_each_server_ready(three):
    fill(urls_of(three), replicas=2)
    with open_cache(urls_of(three)) as cache:
        cache.change_placement(replicas=3)

    assert_not_ready("keys are moving", urls_of(three))
    assert becomes_ready(urls_of(three), three[0].url)
    with open_cache(urls_of(three)):
        assert becomes_ready(urls_of(three))


@pytest.mark.parametrize(
    ("url", "position"),
    [
        ("redis://127.0.0.1", 0),
        ("valkey://app:p?s#s/@127.0.0.1:6379/0?zone=a", 0),
        ("valkey://LOCALHOST:6379", 0),
        ("valkey://127.0.0.1:6380", None),
        ("valkey://127.0.0.1/2", 1),
        ("valkey://127.0.0.1?db=2", 1),
        ("redis+socket://:secret@/run/a?db=1", 2),
        ("unix:///run/a", None),
    ],
)
def test_any_spelling_of_a_url_names_its_member(url, position):
    members = ["valkey://127.0.0.1:6379", "valkey://127.0.0.1:6379/2", "unix:///run/a?db=1"]
    assert Address.parse(url).position_in(members) == position


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("ready cache-1", "name one server"),
        ("ready valkey://127.0.0.1:port", "name one server"),
        ("ready unix:///a?zone=a,unix:///b?zone=b", "not a list"),
        ("step-back unix:///a,unix:///b", "not a list"),
        ("ready --wait soon", "number of seconds"),
        ("ready --wait nan", "number of seconds"),
        ("repair --port 0", "needs --watch"),
        ("repair --watch --ready-for unix:///a", "need --watch and --port"),
        ("repair --watch --port 0 --ready-for 1", "name one server"),
    ],
)
def test_wrong_usage_is_refused(arguments, message, socket_folder):
    done = dccache("fleet", *arguments.split(), DCCACHE_SERVERS=f"unix://{socket_folder}/none")
    assert (done.returncode, message in done.stderr) == (2, True)


def test_service_fails_at_once_if_its_port_is_taken(socket_folder):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        done = dccache("fleet", "repair", "--watch", "--port", port, DCCACHE_SERVERS=f"unix://{socket_folder}/none")

    assert (done.returncode, f"cannot listen at 127.0.0.1, port {port}" in done.stderr) == (1, True)


@contextlib.contextmanager
def service(urls, *arguments, port=None):
    """Run the service, and yield a function that requests a route. At the end, SIGTERM must stop it cleanly."""
    port = port or servers.free_port()
    command = [*COMMAND, "repair", "--watch", "--port", str(port), "--server", urls, "--prefix", "dcc:", *arguments]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        try:
            wait_until(lambda: get(port, "/metrics")[0] == 200)
            yield lambda path: get(port, path)

            process.send_signal(signal.SIGTERM)
            assert (process.wait(60), process.stderr.read()) == (0, b"")
        finally:
            process.kill()


def test_service_ends_cleanly_while_it_waits_for_its_servers(socket_folder):
    with service(f"unix://{socket_folder}/none") as ask:
        assert ask("/readyz")[0] == 503
        assert 'dcc_repair_waiting{reason="servers"} 1' in ask("/metrics")[1]


def test_service_limits_its_clients_and_their_headers(socket_folder):
    port = servers.free_port()
    with service(f"unix://{socket_folder}/none", port=port) as ask, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 60)) for _ in range(70)]
        assert ask("/metrics")[0] == 200
        assert select.select(clients, [], [], 0)[0]

        with socket.create_connection(("127.0.0.1", port), 60) as client, contextlib.suppress(ConnectionError):
            client.sendall(b"GET /metrics HTTP/1.1\r\n" + b"A: %s\r\n" % (b"a" * 60_000) * 10 + b"\r\n")
            assert b" 200 " not in client.recv(20)


@pytest.mark.slow
def test_service_with_all_refills_a_cache_that_appears_later(three):
    fill(urls_of(three))
    with service(urls_of(three), "--all") as ask:
        wait_until(lambda: ask("/readyz")[0] == 200)
        fill(urls_of(three), prefix="later:", replicas=3)
        wait_until(lambda: "later:" in ask("/readyz")[1])

        three[0].kill()
        three[0].start()
        wait_until(lambda: ask("/readyz")[0] == 200)
        assert len(three[0].ask("KEYS", "later:private*")) == len(ROWS)


@pytest.mark.fault
def test_service_waits_for_servers_and_cache_and_serves_no_keys(three):
    for server in three:
        server.kill()

    with service(urls_of(three), "--ready-for", three[0].url) as ask:
        assert ask("/readyz")[0] == 503

        for server in three:
            server.start()
        wait_until(lambda: ask("/readyz")[0] == 200)
        assert 'dcc_repair_waiting{reason="cache"} 1' in ask("/metrics")[1]
        assert [server.ask("DBSIZE") for server in three] == [0, 0, 0]

        fill(urls_of(three), replicas=3)
        wait_until(lambda: "\ndcc_replicas 3" in ask("/metrics")[1])
        assert "private-key" not in ask("/metrics")[1]
        assert [ask(path)[0] for path in ("/", "/api/stats.json", "/api/explain.json?key=a")] == [404] * 3

        # The answer never comes from a heartbeat before the restart.
        wait_until(lambda: ask("/readyz")[0] == 200)
        three[0].kill()
        three[0].start()
        wait_until(lambda: ask("/readyz")[0] == 200)
        assert three[0].ask("DBSIZE") > len(ROWS)


@pytest.mark.slow
def test_full_server_becomes_ready_after_a_restart(start_server):
    fleet = [start_server("--maxmemory", "6mb") for _ in range(3)]
    with open_cache(urls_of(fleet), compression=None) as cache:
        for batch in range(200):
            cache.put_many({f"key {batch} {number}": bytes(1000) for number in range(100)})
    assert all(b"evicted_keys:0" not in server.ask("INFO", "stats") for server in fleet)

    with service(urls_of(fleet), "--ready-for", fleet[0].url) as ask:
        wait_until(lambda: ask("/readyz")[0] == 200)
        keys = fleet[0].ask("DBSIZE")
        fleet[0].kill()
        fleet[0].start()

        wait_until(lambda: ask("/readyz")[0] == 200)
        assert fleet[0].ask("DBSIZE") > 0.7 * keys
        assert becomes_ready(urls_of(fleet))


def test_url_without_a_port_names_the_only_member_on_its_host():
    members = ["valkeys://127.0.0.1:6380/2", "valkeys://192.0.2.2:6380/2"]
    assert Address.parse("valkey://127.0.0.1").position_in(members) == 0
    assert Address.parse("valkey://127.0.0.1:6379").position_in(members) is None
    assert Address.parse("valkey://127.0.0.1").position_in([*members, "valkey://127.0.0.1:6381"]) is None
