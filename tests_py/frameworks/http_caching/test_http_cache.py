"""The middleware keeps what HTTP lets a cache keep that all visitors share: by a table, and by the tests of
cache-tests.fyi, with which browsers, proxies and CDNs are compared."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from frameworks.http_caching.web import Said, serving
from support import outside
from support.helpers import wait_until
from support.servers import free_port
from support.services import ask, runs
from support.sources import from_npm

GOOD = {"Cache-Control": "max-age=60"}
SIGNED_IN = {"Authorization": "Bearer 1"}


@pytest.mark.parametrize(
    ("says", "asks", "is_kept"),
    [
        (GOOD, {}, True),
        ({"Cache-Control": "public, MAX-AGE=60"}, {}, True),
        ({"Cache-Control": "max-age=0, s-maxage=60"}, {}, True),
        ({"Cache-Control": "max-age=99999999999999999999"}, {}, True),
        ({"Expires": "Tue, 01 Jan 2075 00:00:00 GMT"}, {}, True),
        ({**GOOD, "status": "404"}, {}, True),
        ({}, {}, False),
        ({"Cache-Control": "max-age=0"}, {}, False),
        ({"Cache-Control": "max-age=soon"}, {}, False),
        ({"Cache-Control": "max-age=60, s-maxage=0"}, {}, False),
        ({"Cache-Control": "max-age=60, no-store"}, {}, False),
        ({"Cache-Control": "max-age=60, private"}, {}, False),
        ({"Cache-Control": 'max-age=60, no-cache="a, b"'}, {}, False),
        ({"Expires": "0"}, {}, False),
        ({**GOOD, "Age": "60"}, {}, False),
        ({**GOOD, "Set-Cookie": "a=1"}, {}, False),
        ({**GOOD, "Vary": "Accept, *"}, {}, False),
        ({**GOOD, "status": "500"}, {}, False),
        (GOOD, SIGNED_IN, False),
        ({"Cache-Control": "max-age=60, public"}, SIGNED_IN, True),
        ({"Cache-Control": "s-maxage=60"}, SIGNED_IN, False),
        (GOOD, {"Cache-Control": "no-cache"}, False),
        (GOOD, {"Cache-Control": "no-store"}, False),
        (GOOD, {"Range": "bytes=0-0"}, False),
    ],
)
def test_response_is_stored_only_if_http_allows_it(says: dict[str, str], asks: dict[str, str], is_kept: bool) -> None:
    with serving(Said().answer, Cache(nodes=1)) as client:
        first, second = (client.get("/", params=says, headers=asks) for _ in range(2))
    assert (first.text, second.text) == ("1", "1" if is_kept else "2")
    assert "age" not in first.headers or "Age" in says
    assert ("age" in second.headers) == is_kept or "Age" in says


HERE = Path(__file__).parent
SUITE = "http-cache-tests@0.4.5"

# Prints how each test of what a cache must do went: its name, a sign, and why.
RUN = """
import { runTests, getResults } from './client/runner.mjs'
import { determineTestResult } from './lib/display.mjs'
import tests from './tests/index.mjs'
import fetch from 'node-fetch'
await runTests(tests, fetch, false, process.env.BASE, 500)
const results = getResults()
const must = tests.flatMap(suite => suite.tests).filter(test => (test.kind ?? 'required') === 'required')
const sign = test => determineTestResult(tests, test.id, results)[2]
console.log(JSON.stringify(must.map(test => [test.id, sign(test), results[test.id]])))
process.exit()
"""
# The suite's origin server has no option for its address, and would listen on every interface.
ORIGIN = """
import { Server } from 'node:net'
const listen = Server.prototype.listen
Server.prototype.listen = function (port, ...rest) { return listen.call(this, port, '127.0.0.1', ...rest) }
await import('./server/server.mjs')
"""
PASSED, FAILED = "✅", "⛔️"

# These tests follow a draft of RFC 9111. test_http_rules.py checks the final rule for Age.
INVALID_AGES = ("nonnumeric", "negative", "float", "parameter", "numeric-parameter")
AGE_LISTS = ("prefix-twoline", "dup-0", "dup-0-twoline", "dup-old")
NOT_HERE = {
    **{f"age-parse-{case}": "RFC 9111, 5.1: an invalid Age is ignored" for case in INVALID_AGES},
    **{f"age-parse-{case}": "RFC 9111, 5.1: the first of several ages counts" for case in AGE_LISTS},
    **{
        f"invalidate-{method}-{what}": "a change forgets its own URL; others it may, and need not"
        for method in ("POST", "PUT", "DELETE", "M-SEARCH")
        for what in ("location", "cl")
    },
}


@pytest.fixture(scope="module")
def suite() -> Path:
    return from_npm(SUITE)


@pytest.mark.slow
@outside.needs("uvicorn")
def test_middleware_meets_the_http_caching_requirements(
    suite: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    origin, port = free_port(), free_port()
    for name, value in {"protocol": "http", "port": str(origin), "pidfile": str(tmp_path / "pid")}.items():
        monkeypatch.setenv(f"npm_config_{name}", value)
    monkeypatch.setenv("ORIGIN", f"http://127.0.0.1:{origin}")
    options = f"--port {port} --timeout-keep-alive 60 --no-date-header --no-server-header --log-level critical"
    uvicorn = [sys.executable, "-m", "uvicorn", *options.split(), "--app-dir", str(HERE), "http_cases:application"]
    with runs(["node", "--input-type=module", "--eval", ORIGIN], suite), runs(uvicorn, tmp_path):
        wait_until(lambda: ask(port, "package.json") is not None, seconds=60)
        run = subprocess.run(
            ["node", "--no-warnings", "--input-type=module", "--eval", RUN],
            cwd=suite,
            env={**os.environ, "BASE": f"http://127.0.0.1:{port}"},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    assert run.returncode == 0, run.stderr
    results = json.loads(run.stdout)
    failed = {name: why for name, sign, why in results if sign == FAILED}
    assert failed.keys() == NOT_HERE.keys(), failed
    # The others need what a cache may do and this one does not, such as to ask whether an old page is still good.
    assert sum(sign == PASSED for _, sign, _ in results) >= 100
