"""`dccache get`, `put`, `remove` and `clear`, on real servers."""

import io
import json
import os

import pytest

from support import servers
from support.connecting import open_cache, open_local
from support.in_process import dccache

SIGNING_KEY = "a secret of 16 to 64 bytes"


class MakesFolder:
    """Unpickling it creates a folder, which shows that the pickle has run."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def result(*arguments, **variables):
    done = dccache(*arguments, **variables)
    return done.returncode, done.stdout.strip()


@pytest.fixture
def url(start_server):
    return start_server().url


@pytest.mark.parametrize("count", [1, 3])
def test_last_write_wins_by_timestamp(start_server, count):
    urls = ",".join(start_server().url for _ in range(count))

    def run(*arguments):
        return result(*arguments, DCCACHE_SERVERS=urls, DCCACHE_PREFIX="shop:")

    assert run("put", "user:1", "Ada", "--timestamp", "5") == (0, "Stored.")
    assert run("put", "user:1", "late", "--timestamp", "4")[0] == 3
    assert run("remove", "user:1", "--timestamp", "4", "--json") == (3, '{"removed": false}')
    assert run("get", "user:1") == (0, "('Ada', 5)")
    with open_cache(urls, prefix="shop:") as cache:
        assert cache.get("user:1") == ("Ada", 5)

    assert run("remove", "user:1", "--timestamp", "6") == (0, "Removed.")
    assert run("put", "user:1", "late", "--timestamp", "5", "--json") == (3, '{"stored": false}')
    assert run("get", "user:1") == (3, "(None, -1)")


def test_put_takes_a_literal_and_a_ttl(url):
    assert result("put", "list", "[1, None]", "--literal", "--ttl", "600", "--server", url)[0] == 0

    with open_cache(url) as cache:
        value, timestamp = cache.get("list")
        assert value == [1, None]
        assert 0 < cache.ttl("list") <= 601

    found = json.loads(result("get", "list", "--json", "--server", url)[1])
    assert found == {"hit": True, "value": [1, None], "repr": "[1, None]", "timestamp": timestamp}


@pytest.mark.parametrize("value", [b"\x1b[2J", "\x1b[2J\u202e", {1, 2}, float("nan"), 10**5000], ids=type)
def test_any_plain_value_is_printed_safely(url, value):
    with open_cache(url) as cache:
        cache.put("key", value, 1)

    code, text = result("get", "key", "--server", url)
    assert (code, text.isprintable()) == (0, True)
    assert json.loads(result("get", "key", "--json", "--server", url)[1])["timestamp"] == 1


@pytest.mark.parametrize(
    ("signed_with", "given_key", "flags", "is_unpickled"),
    [
        (None, "", [], False),
        (None, "", ["--unsigned"], True),
        (None, SIGNING_KEY, [], False),
        (None, SIGNING_KEY, ["--unsigned"], False),
        ("another secret of enough bytes", SIGNING_KEY, [], False),
        (SIGNING_KEY, "", [], False),
        (SIGNING_KEY, SIGNING_KEY, [], True),
        (SIGNING_KEY, SIGNING_KEY, ["--plain"], False),
    ],
)
def test_get_unpickles_only_what_its_settings_allow(
    start_server, tmp_path, signed_with, given_key, flags, is_unpickled
):
    port = servers.free_port()
    server = start_server("--port", str(port))
    with open_cache(server.url, signing_key=signed_with) as cache:
        cache.put("key", MakesFolder(tmp_path / "ran"))

    done = dccache("get", "key", *flags, "--server", f"redis://127.0.0.1:{port}", DCCACHE_SIGNING_KEY=given_key)

    assert (tmp_path / "ran").exists() == is_unpickled
    assert (done.returncode == 0) == is_unpickled
    assert SIGNING_KEY not in done.stdout + done.stderr


def test_put_signs_with_the_key_in_the_environment(url):
    assert result("put", "key", "value", "--timestamp", "1", "--server", url, DCCACHE_SIGNING_KEY=SIGNING_KEY)[0] == 0

    with open_cache(url, signing_key=SIGNING_KEY) as cache:
        assert cache.get("key") == ("value", 1)


def test_local_cache_is_trusted_and_keeps_its_replicas(tmp_path):
    name = f"entries-{os.getpid()}"
    where = {"DCCACHE_SERVERS": f"local://{name}"}
    assert "no local cache named" in dccache("put", "key", "value", **where).stderr

    with open_local(name, nodes=3, replicas=3) as cache:
        cache.put("range", range(3), 1)
        assert result("get", "range", **where) == (0, "(range(0, 3), 1)")
        assert result("get", "range", "--plain", **where)[0] == 1
        assert result("put", "key", "value", "--prefix", "new:", **where)[0] == 0

        with open_local(name, prefix="new:") as other:
            assert len(other.owners("key")) == 3


@pytest.mark.parametrize("command", ["get", "remove"])
def test_mistyped_prefix_creates_no_cache(start_server, command):
    server = start_server()

    done = dccache(command, "key", "--server", server.url, "--prefix", "absent:")

    assert (done.returncode, 'prefix "absent:"' in done.stderr) == (1, True)
    assert server.ask("DBSIZE") == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["put", "key"],
        ["put", "key", "value", "--timestamp", "-1"],
        ["put", "key", "value", "--timestamp", str(2**63)],
        ["put", "key", "value", "--timestamp", "soon"],
        ["put", "key", "value", "--ttl", "nan"],
        ["put", "key", "open(", "--literal"],
        ["put", "\udc80", "value"],
    ],
    ids=ascii,
)
def test_wrong_usage_stores_nothing(url, arguments):
    assert result(*arguments, "--server", url) == (2, "")

    with open_cache(url) as cache:
        assert len(cache) == 0


@pytest.mark.parametrize("key", ["banner", "new"])
@pytest.mark.parametrize(
    ("signed_with", "given_key"),
    [(SIGNING_KEY, ""), (SIGNING_KEY, "another secret of enough bytes"), (None, SIGNING_KEY)],
)
def test_put_refuses_a_value_that_the_application_could_not_read(url, key, signed_with, given_key):
    with open_cache(url, signing_key=signed_with, near=None) as cache:
        cache.set("banner", "first")
        before = cache.get(key)

        done = dccache("put", key, "second", "--server", url, DCCACHE_SIGNING_KEY=given_key)
        assert (done.returncode, "nothing was stored" in done.stderr, cache.get(key)) == (1, True, before)

        assert result("put", key, "second", "--server", url, DCCACHE_SIGNING_KEY=signed_with or "") == (0, "Stored.")
        assert result("put", key, "third", "--force", "--server", url, DCCACHE_SIGNING_KEY=given_key) == (0, "Stored.")


@pytest.mark.parametrize("timestamp", [[], ["--timestamp", "2"]], ids=["clock", "number"])
def test_unreachable_replica_is_not_reported_as_a_miss(start_server, timestamp):
    fleet = [start_server() for _ in range(3)]
    urls = ",".join(server.url for server in fleet)
    with open_cache(urls, replicas=1) as cache:
        cache.put("key", "Ada", 1)
        elsewhere = next(key for key in map(str, range(100)) if cache.owners(key) != cache.owners("key"))
    next(server for server in fleet if server.ask("KEYS", "*key")).kill()

    for command, *options in (["get"], ["remove", *timestamp]):
        done = dccache(command, "key", *options, DCCACHE_SERVERS=urls)
        assert (done.returncode, done.stdout) == (1, "")
        assert "replicas are unreachable" in done.stderr
        assert result(command, elsewhere, *options, DCCACHE_SERVERS=urls)[0] == 3


@pytest.mark.parametrize(("answer", "code"), [("y\n", 0), ("n\n", 3), ("\n", 3), ("", 3)])
def test_clear_asks_first_and_spares_other_prefixes(url, monkeypatch, answer, code):
    with open_cache(url, prefix="shop:", near=None) as cache, open_cache(url, near=None) as other:
        cache.set("key", 1)
        other.set("key", 1)
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))

        done = dccache("clear", "--server", url, "--prefix", "shop:")

        assert (done.returncode, "shop:" in done.stderr, "[y/N]" in done.stderr) == (code, True, True)
        assert result("get", "key", "--server", url, "--prefix", "shop:")[0] == 3 - code
        assert other.get_value("key") == 1


@pytest.mark.parametrize("given_key", ["", SIGNING_KEY])
def test_clear_of_a_tag_invalidates_only_its_results(url, given_key):
    with open_cache(url, signing_key=SIGNING_KEY, near=None) as cache:

        def results(value):
            return [cache.get_or_compute(tag, lambda: value, ttl=600, tags=[tag]) for tag in "ab"]

        results("old")
        done = result("clear", "--tag", "a", "--yes", "--json", "--server", url, DCCACHE_SIGNING_KEY=given_key)

        assert done == (0, '{"cleared": true, "tags": ["a"]}')
        assert results("new") == results("newer") == ["new", "old"]
