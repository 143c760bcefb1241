"""A large value reaches its key without passing through Lua, which would copy and hash it while other clients wait."""

import random
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import Cache, CacheError
from support.counting import CountingProxy, calls
from support.helpers import wait_until
from support.paths import DOCS
from support.styles import style_fixture  # noqa: F401 - a fixture

VALUE = random.Random(1).randbytes(300_000)

# The rule that the manual advises.
PAGE = DOCS / "servers.md"
RULE = re.findall(r"^user app on \S+ \S+ (.*)$", PAGE.read_text("utf-8"), re.MULTILINE)[0]


def staged(server):
    return server.ask("KEYS", "*~staged*")


def log_commands(server):
    """Makes the slow log record every command. It notes how many bytes it has cut from an argument."""
    server.ask("CONFIG", "SET", "slowlog-log-slower-than", 0)
    server.ask("CONFIG", "SET", "slowlog-max-len", 10_000)


def large_script_calls(server):
    commands = [entry[3] for entry in server.ask("SLOWLOG", "GET", 10_000)]
    scripts = [words for words in commands if words[0].lower() == b"evalsha"]
    assert scripts
    return [words for words in scripts if any(re.search(rb"\(\d{5,} more bytes\)$", word) for word in words)]


def store_in_every_way(cache):
    """Returns the keys."""
    assert cache.put("put", VALUE)
    assert cache.put("put", VALUE, ttl=600)
    assert (cache.put("version", VALUE, 7), cache.put("version", VALUE[1:], 6)) == (True, False)
    assert (cache.add("add", VALUE), cache.add("add", VALUE[1:])) == (True, False)
    assert cache.remove("add")
    assert cache.add("add", VALUE)
    assert cache.put_many({"small": 1, "many 1": VALUE, "many 2": VALUE, "also small": 2}) == []
    cache.remove("refill")
    for key in ("fill", "refill"):
        assert cache.get_or_compute(key, lambda: VALUE, ttl=600, tags=["tag"]) == VALUE
    return ["put", "version", "add", "many 1", "many 2", "fill", "refill"]


def test_no_way_to_store_passes_a_large_value_to_a_script_under_the_advised_rule(each_release, connect):
    server = each_release
    server.ask("ACL", "SETUSER", "app", "on", ">sesame", "~dcc:*", *RULE.split())
    log_commands(server)
    with connect(server.url.replace("unix://", "unix://app:sesame@"), near=None) as cache:
        assert {cache.get_value(key) for key in store_in_every_way(cache)} == {VALUE}
    assert (large_script_calls(server), staged(server)) == ([], [])
    # Redis 6.2 denies the handshake's CLIENT NO-TOUCH, which it does not know.
    assert [entry for entry in server.ask("ACL", "LOG") if b"client" not in entry] == []
    assert server.ask("TTL", "dcc:version") == -1
    assert server.ask("TTL", "dcc:put") in range(500, 611)


def test_large_values_are_staged_on_each_replica_of_a_fleet(start, connect):
    members = [start(), start()]
    with connect([member.url for member in members], replicas=2, near=None) as cache:
        for member in members:
            log_commands(member)
        assert {cache.get_value(key) for key in store_in_every_way(cache)} == {VALUE}
    for member in members:
        assert member.ask("STRLEN", "dcc:put") > len(VALUE)
        assert (large_script_calls(member), staged(member)) == ([], [])


def test_scripts_read_only_the_header_of_a_large_record(start, connect):
    server = start()
    with connect(server.url, near=None) as cache:
        assert cache.put_many(dict.fromkeys("abcde", VALUE)) == []
        log_commands(server)
        assert cache.put_many({"a": 1, "b": 2}) == []
        assert (cache.touch("c", 60), cache.add("c", 1), cache.remove("d"), cache.put("e", 1)) == (1, 0, 1, 1)
    commands = [[word.lower() for word in entry[3]] for entry in server.ask("SLOWLOG", "GET", 10_000)]
    assert {words[3] for words in commands if words[0] == b"getrange"} == {b"30"}
    heartbeat = [b"get", b"dcc:~ring"]
    # The `add` reads the value that it has met, outside a script.
    reads = [words for words in commands if words[0] in (b"get", b"mget") and words != heartbeat]
    assert reads == [[b"get", b"dcc:c"]]


def test_full_server_refuses_a_large_value_and_keeps_the_old_one(start, connect):
    server = start("--maxmemory-policy", "noeviction")
    with connect(server.url, near=None) as cache:
        assert cache.put("key", "old")
        assert cache.put_many({f"ballast {number}": VALUE for number in range(10)}) == []
        server.ask("CONFIG", "SET", "maxmemory", "2mb")
        log_commands(server)
        with pytest.raises(CacheError, match="maxmemory"):
            cache.put("key", VALUE)
        assert cache.get_value("key") == "old"
    assert (large_script_calls(server), staged(server)) == ([], [])


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random", "volatile-ttl"])
def test_server_that_evicts_accepts_every_large_value(start, policy, connect):
    server = start("--maxmemory", "8mb", "--maxmemory-policy", policy)
    with connect(server.url, near=None) as cache:
        assert all(cache.put(f"key {number}", VALUE, ttl=600) for number in range(60))
    assert staged(server) == []


class BeforeScript(CountingProxy):
    """Lets the server set the staging key, and then calls `then` with the rest of the requests."""

    def __init__(self, server, then):
        self.then = then
        super().__init__(server)

    def forward(self, data):
        before, found, after = data.partition(b"$2\r\nPX\r\n$5\r\n10000\r\n")
        return before + found + self.then(after) if found else data


def test_write_succeeds_after_its_staging_key_is_evicted(start, connect):
    server, evictions = start(), []

    def evict(rest):
        evictions.append(rest)
        return rest.replace(b"~staged:", b"~absent:")

    with BeforeScript(server, evict) as proxy, connect(proxy.url, near=None) as cache:
        assert cache.put("key", VALUE)
        assert cache.get_value("key") == VALUE
    assert len(evictions) == 1


def test_client_that_dies_before_its_script_changes_nothing_and_leaves_a_key_that_expires(start, connect):
    server = start()
    with BeforeScript(server, lambda rest: b"") as proxy, connect(server.url, near=None) as other:
        assert other.put("key", "old")
        with ThreadPoolExecutor(1) as pool, connect(proxy.url, near=None) as cache:
            put = pool.submit(cache.add, "new", VALUE)
            wait_until(lambda: staged(server))
            assert 0 < server.ask("PTTL", staged(server)[0]) <= 10_000
            assert (list(other), len(other)) == (["key"], 1)
            proxy.cut()
            assert isinstance(put.exception(), CacheError)
        assert "new" not in other


@pytest.mark.parametrize(
    "option",
    [("--rename-command", "RENAME", ""), ("--user", "default", "on", "nopass", "~*", "+@all", "-rename")],
    ids=["unknown", "denied"],
)
def test_server_without_rename_is_asked_once(start, option, connect):
    server = start(*option)
    with connect(server.url, near=None) as cache:
        for number in range(5):
            assert cache.put(f"key {number}", VALUE)
            assert cache.get_value(f"key {number}") == VALUE
    assert (calls(server, "persist"), staged(server)) == (1, [])


@pytest.mark.timing(alone=True)
def test_value_of_200_megabytes_is_stored_with_the_default_timeout(start, style, connect):
    server, value = start("--maxmemory", "2gb"), random.randbytes(1 << 20) * 200
    with Cache.connect(server.url, near=None) as cache:
        caller = style.of(cache)
        for _ in range(2):
            assert style.run(caller.put("key", value))
    with connect(server.url, near=None) as cache:
        assert style.run(style.of(cache).get("key"))[0] == value
    spent_us = re.search(rb"cmdstat_evalsha:calls=2,usec=(\d+)", server.ask("INFO", "commandstats"))[1]
    # Most of it is for freeing the first value.
    assert int(spent_us) < 500_000
