"""A server's size limits fail only the call that exceeds them, and never turn entries into misses."""

import asyncio
import random

import pytest

from distributed_consistent_cache import AsyncCache, ValueTooLargeError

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
