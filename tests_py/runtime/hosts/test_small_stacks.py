"""Calls work on a thread with Python's smallest stack. A crash or an exception in the thread fails `run_program`."""

import shutil
import sys

import pytest

from support import outside, servers
from support.tls import certificates

# The test build has larger stack frames than the limits allow for.
needs_release_build = pytest.mark.slow


@pytest.mark.parametrize("workload", ["blocking", "awaited"])
@pytest.mark.parametrize(
    "kib",
    [pytest.param(32, marks=needs_release_build), 128, 416],
    ids=["smallest", "musl", "just without the spare stack"],
)
def test_calls_work_on_a_small_stack(run_program, url, workload, kib):
    run_program(f"from runtime.hosts.workloads import *; on_small_stack({workload}, {url!r}, kib={kib})")


@pytest.mark.parametrize("compression", [None, "zstd", "zstd-dict"])
@needs_release_build
def test_each_codec_works_on_a_small_stack(run_program, compression):
    run_program(f"from runtime.hosts.workloads import *; on_small_stack(blocking, 'memory://', {compression!r})")


@needs_release_build
def test_membership_changes_work_on_a_small_stack(run_program):
    run_program("from runtime.hosts.workloads import *; on_small_stack(membership)")


@pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed")
@pytest.mark.parametrize("workload", ["blocking", "awaited"])
@needs_release_build
def test_tls_works_on_a_small_stack(run_program, start_server, tmp_path, workload):
    certificates(tmp_path)
    port = servers.free_port()
    files = {"ca-cert": "ca.pem", "cert": "cache.pem", "key": "cache.key"}
    options = [word for name, file in files.items() for word in (f"--tls-{name}-file", str(tmp_path / file))]
    start_server("--tls-port", str(port), *options)
    url = f"valkeys://localhost:{port}?cacert={tmp_path}/ca.pem&cert={tmp_path}/me.pem&key={tmp_path}/me.key"

    run_program(f"from runtime.hosts.workloads import *; on_small_stack({workload}, {url!r})")


@outside.needs("gevent")
@needs_release_build
def test_greenlets_work_on_a_small_stack(run_program, start_server):
    run_program(f"""
        import gevent
        from runtime.hosts.workloads import *

        gevent.sleep(0)
        on_small_stack(lambda: gevent.spawn(blocking, {start_server().url!r}).get())
    """)


@needs_release_build
def test_the_threads_of_the_package_work_on_a_small_stack(run_program, start_server):
    run_program(f"""
        import itertools
        from support.helpers import wait_until
        from runtime.hosts.workloads import *

        # The size also applies to every later thread.
        on_small_stack(list)
        cache = Cache.connect({start_server().url!r}, credentials=lambda: ("default", "any"), **OPTIONS)
        numbers = itertools.count()

        wait_until(lambda: cache.get_or_compute("key", lambda: next(numbers), ttl=0.01, stale=600) > 0)
    """)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="pickle checks the stack itself, and raises RecursionError")
@pytest.mark.parametrize("options", ["", "decode='plain'", "serializer=json"])
@needs_release_build
def test_a_deeply_nested_value_is_stored_from_a_small_stack(run_program, options):
    run_program(f"""
        import json
        from runtime.hosts.workloads import *

        cache = Cache({options})
        value = []
        for _ in range(200):
            value = [{{"inner": value}}]
        results = []

        on_small_stack(cache.put, "key", value)
        on_small_stack(lambda: results.append(cache.get_value("key")))

        assert results == [value]
    """)


@pytest.mark.parametrize("wrapped", ["[value]", "(value,)", "{1: value}", "frozenset([value])", "Row(value)"])
@needs_release_build
def test_a_deeply_nested_argument_has_the_same_key_on_a_small_stack(run_program, wrapped):
    run_program(f"""
        from collections import namedtuple
        from runtime.hosts.workloads import *

        Row = namedtuple("Row", "inner")
        value = 1
        for _ in range(190):
            value = {wrapped}
        calls = []

        @Cache().memoize(ttl=600)
        def function(argument):
            calls.append(1)

        on_small_stack(function, value)
        function(value)

        assert calls == [1]
    """)


@pytest.mark.parametrize("kib", [32, 128])
@needs_release_build
def test_nested_computations_raise_before_the_stack_overflows(run_program, url, kib):
    output = run_program(f"""
        import logging
        from runtime.hosts.workloads import *

        # A long chain of dependencies is logged.
        logging.disable(logging.WARNING)
        cache = Cache.from_url({url!r}, **OPTIONS)

        def recurse(target):
            @target.memoize(ttl=600)
            def memoized(depth):
                return memoized(depth + 1)

            def single(depth):
                return target.get_or_compute(f"single {{depth}}", lambda: single(depth + 1), ttl=600)

            def batch(depth):
                return target.get_or_compute_many([f"batch {{depth}}"], lambda _: batch(depth + 1), ttl=600)

            for function in (memoized, single, batch):
                try:
                    function(0)
                except RecursionError:
                    print("raised")

        on_small_stack(recurse, cache, kib={kib})
        on_small_stack(recurse, cache.namespace("space"), kib={kib})
    """)

    assert output.split() == ["raised"] * 6


@pytest.mark.parametrize("kib", [32, 64])
@needs_release_build
def test_nested_coroutines_raise_before_the_stack_overflows(run_program, url, kib):
    output = run_program(f"""
        import logging
        from runtime.hosts.workloads import *

        async def main():
            cache = await AsyncCache.from_url({url!r}, **OPTIONS)

            @cache.memoize(ttl=600)
            async def memoized(depth):
                return await memoized(depth + 1)

            async def single(depth):
                return await cache.get_or_compute(f"single {{depth}}", lambda: single(depth + 1), ttl=600)

            async def batch(depth):
                return await cache.get_or_compute_many([f"batch {{depth}}"], lambda _: batch(depth + 1), ttl=600)

            for function in (memoized, single, batch):
                try:
                    await function(0)
                except RecursionError:
                    print("raised")

        # A long chain of dependencies is logged.
        logging.disable(logging.WARNING)
        on_small_stack(asyncio.run, main(), kib={kib})
    """)

    assert output.split() == ["raised"] * 3


@needs_release_build
def test_a_panic_on_the_spare_stack_becomes_an_exception(run_program):
    output = run_program("""
        import os
        from distributed_consistent_cache import InternalError, _core
        from runtime.hosts.workloads import *

        def work():
            try:
                _core._break_down(True)
            except InternalError:
                membership()
                print("still works")

        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        on_small_stack(work)
    """)

    assert output == "still works\n"


@needs_release_build
def test_a_nested_function_of_a_deeply_nested_file_has_the_same_key_on_a_small_stack(run_program, tmp_path):
    (tmp_path / "shop.py").write_text(
        f"SETTINGS = {'{1: ' * 60}1{'}' * 60}\n"
        "def key_of_price(cache):\n"
        "    def price(product): ...\n"
        "    return cache.memoize(ttl=60)(price).key_for('tea')\n"
    )
    start = f"import sys; sys.path.append({str(tmp_path)!r}); import shop; from runtime.hosts.workloads import *\n"
    show = "print(shop.key_of_price(Cache()), threading.stack_size() < 1 << 20)"

    assert run_program(f"{start}on_small_stack(lambda: {show})") == run_program(start + show)
