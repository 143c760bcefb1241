"""A result belongs to the code that computed it: on servers, in snapshots, and while two releases run."""

import subprocess
import sys

import pytest

HEAD = """
import sys
from distributed_consistent_cache import Cache

cache = Cache.from_url({url!r}, signing_key=b"k" * 32, **{options})
runs = []
net = int(sys.argv[1])
"""
TAX = """
from head import *

@cache.memoize(ttl=3600, version={version})
def gross(product):
    runs.append(product)
    return net * {percent} // 100
"""
SHOP = """
from head import *
from tax import gross

@cache.memoize(ttl=3600)
def basket(product):
    return gross(product)

def page():
    return cache.get_or_compute("page:1", lambda: basket("tea"), ttl=3600)

def batch():
    return cache.get_or_compute_many(["row:1"], lambda keys: {"row:1": basket("tea")}, ttl=3600)["row:1"]
"""
UNWRAPPED = """
def logged(function):
    def wrapper():
        runs.append(function)
        return function()
    return wrapper

@cache.memoize(ttl=3600)
@logged
def gross():
    return PERCENT

@cache.memoize(ttl=3600)
@logged
def fee():
    return 1

print(gross(), fee(), len(runs))
"""
LOOP = """
import sys, shop
for line in sys.stdin:
    with shop.cache.fresh():
        print(eval(line, vars(shop)), flush=True)
"""
CALLS = ["gross('tea')", "basket('tea')", "page()", "batch()"]


@pytest.fixture
def release(tmp_path):
    """Starts a worker, and returns a function that evaluates an expression in it."""
    workers = []

    def start(url, percent, version=None, net=100):
        folder = tmp_path / str(len(workers))
        folder.mkdir()
        (folder / "head.py").write_text(HEAD.format(url=url, options={} if "memory" in url else {"timeout": 30}))
        (folder / "tax.py").write_text("\n" * len(workers) + TAX.format(percent=percent, version=version))
        (folder / "shop.py").write_text(SHOP)
        worker = subprocess.Popen([sys.executable, "-c", LOOP, str(net)], cwd=folder, stdin=-1, stdout=-1, text=True)
        workers.append(worker)

        def ask(expression):
            print(expression, file=worker.stdin, flush=True)
            return worker.stdout.readline().strip()

        return ask

    yield start
    for worker in workers:
        worker.communicate()


@pytest.fixture
def url(start_server):
    return start_server().url


def test_edit_makes_results_and_those_built_on_them_miss(release, url):
    old = release(url, 116)
    assert [old(call) for call in CALLS] == ["116"] * 4
    assert release(url, 116)("page(), len(runs)") == "(116, 0)"

    new = release(url, 119)
    assert "the value was computed by other code" in new("repr(str(cache.explain(gross.key_for('tea'))))")
    assert "which was computed by other code" in new("repr(str(cache.explain('page:1')))")
    assert [new(call) for call in reversed(CALLS)] == ["119"] * 4


def test_version_keeps_results_through_edits_and_a_new_one_reaches_outer_results(release, url):
    assert release(url, 116, version=1)("page()") == "116"
    assert release(url, 119, version=1)("page(), gross('tea')") == "(116, 116)"
    assert release(url, 119, version=2)("page()") == "119"


def test_fingerprint_passes_through_a_worker_that_lacks_the_function(release, url, connect):
    assert release(url, 116)("page()") == "116"
    cache = connect(url, signing_key=b"k" * 32)
    assert cache.get_or_compute("site", lambda: cache.get_or_compute("page:1", int, ttl=60), ttl=60) == 116
    assert release(url, 119)("cache.get_or_compute('site', page, ttl=60)") == "119"


@pytest.mark.parametrize("call", CALLS)
def test_two_releases_keep_their_own_results_and_invalidate_each_others(release, url, call):
    workers = {116: release(url, 116), 119: release(url, 119)}

    def take_turns(turns):
        for _ in range(turns):
            assert {percent: ask(call) for percent, ask in workers.items()} == {116: "116", 119: "119"}
        return [int(ask("len(runs)")) for ask in workers.values()]

    runs = take_turns(4)
    puts = [ask("cache.stats().puts") for ask in workers.values()]
    assert take_turns(10) == runs
    assert [ask("cache.stats().puts") for ask in workers.values()] == puts

    for ask in workers.values():
        ask("gross.invalidate('tea')")
        before, runs = runs, take_turns(2)
        assert all(now > then for now, then in zip(runs, before, strict=True))


def test_snapshot_keeps_only_the_results_of_unchanged_code(release, tmp_path):
    path = str(tmp_path / "results.snapshot")
    release("memory://", 116)(f"gross('tea'), cache.save({path!r})")
    restore = f"cache.restore({path!r}) and (gross('tea'), len(runs))"
    assert release("memory://", 116)(restore) == "(116, 0)"
    assert release("memory://", 119)(restore) == "(119, 1)"


def test_snapshot_keeps_the_fingerprint_of_a_function_that_is_defined_later(release, tmp_path):
    first, second = str(tmp_path / "first"), str(tmp_path / "second")
    release("memory://", 116)(f"gross('tea'), cache.save({first!r})")
    new = release("memory://", 119)
    new(f"Cache.load({first!r}, signing_key=b'k' * 32).save({second!r})")
    assert new(f"Cache.load({second!r}, signing_key=b'k' * 32).memoize(gross.__wrapped__)('tea')") == "119"


def run_script(path, source):
    path.write_text(source)
    return subprocess.check_output([sys.executable, path, "100"], text=True).strip()


def test_edit_below_a_decorator_without_wraps_makes_results_miss(tmp_path, url):
    source = HEAD.format(url=url, options={"timeout": 30}) + UNWRAPPED
    found = []
    for percent in 116, 116, 119:
        folder = tmp_path / str(len(found))
        folder.mkdir()
        (folder / "shop.py").write_text(source.replace("PERCENT", str(percent)))
        found.append(run_script(folder / "main.py", "import shop"))
    assert found == ["116 1 2", "116 1 0", "119 1 1"]


def test_version_keeps_the_results_of_a_script_through_edits(tmp_path, url):
    def run(percent, version):
        source = HEAD.format(url=url, options={"timeout": 30}) + TAX.format(percent=percent, version=version)
        return run_script(tmp_path / "job.py", source.replace("from head import *", "") + "print(gross('tea'))")

    assert [run(116, 1), run(119, 1), run(119, 2)] == ["116", "116", "119"]


@pytest.mark.parametrize("is_from_servers", [True, False])
@pytest.mark.parametrize("is_defined_later", [True, False])
def test_snapshot_keeps_fingerprints_between_servers_and_the_process(
    release, tmp_path, url, is_from_servers, is_defined_later
):
    path = str(tmp_path / "results.snapshot")
    source, target = (url, "memory://") if is_from_servers else ("memory://", url)
    release(source, 116)(f"basket('tea'), cache.save({path!r})")

    new = release(target, 119)
    if is_defined_later:
        new(f"globals().update(other=__import__('head').Cache.from_url({target!r}, signing_key=b'k' * 32))")
        assert new(f"other.restore({path!r}) and other.memoize(gross.__wrapped__)('tea')") == "119"
    else:
        assert new(f"cache.restore({path!r}) and (basket('tea'), gross('tea'))") == "(119, 119)"
