"""A server's size limits fail only the call that exceeds them, and never turn entries into misses."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ValueTooLargeError

MIB = 1 << 20


def run(cache, method, *args, is_async):
    return asyncio.run(getattr(AsyncCache(cache), method)(*args)) if is_async else getattr(cache, method)(*args)


@pytest.fixture(params=[False, True], ids=["sync", "async"])
def is_async(request):
    return request.param


@pytest.mark.parametrize("limit", ["--proto-max-bulk-len", "--client-query-buffer-limit"])
@pytest.mark.parametrize("hidden", [(), ("--rename-command", "CONFIG", "")], ids=["known", "hidden"])
def test_value_above_the_servers_limit_is_too_large_and_harms_no_other_call(start, limit, hidden, is_async, connect):
    server = start(limit, "1mb", *hidden)
    with connect(server.url, near=None) as cache:
        assert cache.put("small", 1)
        with pytest.raises(ValueTooLargeError):
            run(cache, "put", "large", random.randbytes(3 * MIB), is_async=is_async)
        with pytest.raises(ValueTooLargeError):
            run(cache, "put_many", {"before": 1, "larger": random.randbytes(2 * MIB)}, is_async=is_async)
        assert [cache.get(key)[0] for key in ("small", "before", "large")] == [1, 1, None]
        assert run(cache, "put", "fits", random.randbytes(MIB // 2), is_async=is_async)
        assert cache.servers()[0].state == "live"


def test_error_names_a_stated_limit_and_calls_a_hidden_one_unknown(start, connect):
    value = random.randbytes(3 * MIB)
    with pytest.raises(ValueTooLargeError, match=f"has room for {MIB - 1024}: .*proto-max-bulk-len"):
        connect(start("--proto-max-bulk-len", "1mb").url).set("report", value)

    hidden = start("--proto-max-bulk-len", "1mb", "--rename-command", "CONFIG", "")
    with pytest.raises(ValueTooLargeError, match=r"limit is unknown: .*proto-max-bulk-len") as raised:
        connect(hidden.url).set("report", value)
    assert "room for" not in str(raised.value)


def test_error_names_a_limit_that_was_lowered_after_connecting(start, connect):
    server = start()
    cache = connect(server.url)
    server.ask("CONFIG", "SET", "client-query-buffer-limit", "1mb")

    with pytest.raises(ValueTooLargeError, match=f"has room for {MIB - 1024}:"):
        cache.set("report", random.randbytes(3 * MIB))


def test_concurrent_first_calls_with_a_password_all_learn_the_limit(start, connect):
    server = start("--proto-max-bulk-len", "1mb", "--requirepass", "secret")
    cache = connect(f"{server.url}?password=secret", connect_timeout=None)
    value = random.randbytes(2 * MIB)

    def put(number):
        with pytest.raises(ValueTooLargeError, match=f"has room for {MIB - 1024}:"):
            run(cache, "put", "report", value, is_async=number % 2 == 0)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(put, range(6)))


FIRST_WRITES = {
    "put": lambda cache, value: cache.put("model", value),
    "put with a timestamp": lambda cache, value: cache.put("model", value, 1),
    "put_many": lambda cache, value: cache.put_many({"model": value}, 1),
    "add": lambda cache, value: cache.add("model", value),
    "set": lambda cache, value: cache.set("model", value),
}


@pytest.mark.parametrize("count", [1, 2], ids=["single", "fleet"])
def test_first_write_of_a_new_client_obeys_the_limit(start, connect, count):
    urls = [start("--maxmemory", "8mb").url for _ in range(count)]
    value = random.randbytes(3 * MIB)

    for write in FIRST_WRITES.values():
        with pytest.raises(ValueTooLargeError, match=f"has room for {2 * MIB}:"):
            write(connect(urls, connect_timeout=None), value)


@pytest.mark.parametrize("count", [1, 2], ids=["single", "fleet"])
@pytest.mark.parametrize(
    "limit",
    ["--maxmemory 8mb", "--proto-max-bulk-len 1mb", "--proto-max-bulk-len 1mb --rename-command CONFIG hidden"],
    ids=["memory", "stated", "hidden"],
)
def test_restore_skips_and_counts_a_value_that_is_too_large(start, connect, tmp_path, limit, count):
    with Cache(1, 1, node_capacity="64MiB") as saved:
        saved.put_many({"before": 1, "model": random.randbytes(9 * MIB), "after": 2})
        saved.save(tmp_path / "snapshot")
    cache = connect([start(*limit.split()).url for _ in range(count)], near=None)
    sessions = {f"session:{number}": number for number in range(100)}
    cache.put_many(sessions)

    assert cache.restore(tmp_path / "snapshot").too_large == 1
    assert sorted(cache) == sorted(["before", "after", *sessions])


def test_bulk_write_is_split_to_fit_the_query_buffer(start, is_async, connect):
    server = start("--client-query-buffer-limit", "1mb")
    values = {f"key {number}": random.randbytes(100_000) for number in range(80)}
    with connect(server.url, near=None) as cache:
        assert run(cache, "put_many", values, is_async=is_async) == []
        assert {key: value for key, (value, _) in cache.get_many(values).items()} == values


@pytest.mark.parametrize("small_first", [0, 300], ids=["all large", "small ones first"])
def test_bulk_read_finds_everything_despite_an_output_buffer_limit(start, small_first, is_async, connect):
    server = start("--client-output-buffer-limit", "normal", "1mb", "0", "0")
    values = {f"small {number}": number for number in range(small_first)}
    values |= {f"large {number}": random.randbytes(15_000) for number in range(600)}
    with connect(server.url, near=None) as cache:
        assert cache.put_many(values) == []
        for _ in range(4):
            found = run(cache, "get_many", list(values), is_async=is_async)
            assert {key: value for key, (value, _) in found.items()} == values
    assert b"client_output_buffer_limit_disconnections:0" not in server.ask("INFO", "stats")


@pytest.mark.slow
def test_value_of_50_megabytes_is_stored(start, is_async, connect):
    value = random.randbytes(50_000_000)
    with connect(start().url, near=None) as cache:
        assert run(cache, "put", "large", value, is_async=is_async)
        assert run(cache, "get", "large", is_async=is_async)[0] == value
