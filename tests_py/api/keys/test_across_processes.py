"""Keys across processes: a deploy that moves lines, and a file that is both run and imported."""

import compileall
import runpy
import subprocess
import sys
import textwrap

import pytest

from distributed_consistent_cache import Cache
from support import outside, servers

FACTORIES = """
def single():
    def price(item): return 1
    return price

def either(is_first):
    if is_first:
        def price(item): return 1
    else:
        def price(item): return 2
    return price

def lambdas():
    return lambda item: item + 1, lambda item: item - 1, lambda item: item - 1

def with_helper():
    def helper(): return 1
    def price(item): return helper()
    return price

def method():
    class Shop:
        @staticmethod
        def price(item): return 1
    return Shop.price

top = lambda item: 1
EVERY = [single(), either(True), either(False), *lambdas(), with_helper(), method(), top]
"""


@pytest.fixture
def key_in(tmp_path):
    """Returns the key of one function of a module, as a process that memoizes only that function builds it."""

    def key_in(source, expression):
        path = tmp_path / "shop.py"
        path.write_text(source)
        function = eval(expression, runpy.run_path(str(path), run_name="shop"))
        with Cache(nodes=1, gossip_interval=None) as cache:
            return cache.memoize(function).key_for(1)

    return key_in


@pytest.fixture(autouse=True)
def _no_earlier_definitions(monkeypatch):
    # As in a new process, no function of an earlier release is alive.
    class Forgetful(dict):
        def setdefault(self, _, default):
            return default

    monkeypatch.setattr("distributed_consistent_cache._keys.names._functions_by_name", Forgetful())


def test_nested_functions_have_distinct_keys_that_survive_moved_lines(key_in):
    moved = "# A comment.\n" + FACTORIES.replace("    return", "\n    return  ")
    before, after = ([key_in(source, f"EVERY[{n}]") for n in range(9)] for source in (FACTORIES, moved))
    assert before == after
    assert len(set(before)) == 9


def test_the_code_of_a_nested_function_is_not_part_of_its_key(key_in):
    keys = {key_in(source, "single()") for source in (FACTORIES, "\n" + FACTORIES.replace("return 1", "return 5"))}
    assert keys == {"shop.single.<locals>.price(1)"}


def test_a_new_lambda_does_not_take_the_key_of_another(key_in):
    old, new = "every = [lambda item: 1]", "every = [lambda item: 2, lambda item: 1]"
    assert key_in(old, "every[0]") == key_in(new, "every[1]") != key_in(new, "every[0]")


def test_nested_functions_stay_apart_without_their_source(tmp_path):
    keys = []
    for source in (FACTORIES, "\n" + FACTORIES):
        (tmp_path / "shop.py").write_text(source)
        compileall.compile_file(tmp_path / "shop.py", legacy=True, force=True, quiet=1, ddir=str(tmp_path / "gone"))
        either = runpy.run_path(str(tmp_path / "shop.pyc"), run_name="shop")["either"]
        with Cache(nodes=1, gossip_interval=None) as cache:
            keys.append([cache.memoize(either(is_first)).key_for(1) for is_first in (True, False)])
    assert keys[0] == keys[1]
    assert len(set(keys[0])) == 2


def test_reading_the_source_does_not_repeat_the_warnings_of_its_import(tmp_path):
    (tmp_path / "shop.py").write_text(FACTORIES + r"pattern = '\d' is 1")
    with pytest.warns((SyntaxWarning, DeprecationWarning)):
        single = runpy.run_path(str(tmp_path / "shop.py"), run_name="shop")["single"]
    assert Cache(nodes=1).memoize(single()).key_for(1) == "shop.single.<locals>.price(1)"


APP = """
import asyncio, multiprocessing, sys
from distributed_consistent_cache import Cache
cache = Cache.connect({url!r}, near=None, timeout=20)
stock = 0

def create(rate):
    def helper(): return stock
    @cache.memoize(ttl=60)
    def nested(item): return helper() * rate
    return nested

@cache.memoize(ttl=60)
def top(item): return stock

@cache.namespace("shop").memoize(ttl=60, version=2)
async def awaited(item): return stock

nested = create(1)

def each(call):
    def run(function):
        result = call(function)
        return asyncio.run(result) if asyncio.iscoroutine(result) else result
    return [run(function) for function in (top, nested, awaited)]

def serve():
    global stock
    for line in sys.stdin:
        stock, call = eval(line)
        print(each(call), flush=True)

def keys():
    return [top.key_for(1), nested.key_for(1)]

if __name__ == "__main__":
    serve()
"""


@pytest.fixture(scope="module")
def server():
    server = servers.Server()
    yield server
    server.kill()


@pytest.fixture
def write_app(server):
    server.ask("FLUSHALL")

    def write_app(path):
        path.parent.mkdir(exist_ok=True)
        path.write_text(APP.format(url=server.url))

    return write_app


class Worker:
    """A process that runs `serve` of the app."""

    def __init__(self, folder, *arguments):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen([sys.executable, *arguments], cwd=folder, text=True, **pipes)

    def each(self, call, stock=0):
        """Evaluate `call` for each function `f`, while a computation would return `stock`."""
        print(f"{stock}, lambda f: {call}", file=self.process.stdin, flush=True)
        return eval(self.process.stdout.readline())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.communicate(timeout=60)


@pytest.mark.slow
@outside.needs("server")
@pytest.mark.parametrize(
    ("script", "importer"),
    [
        ("app.py", ("-c", "import app; app.serve()")),
        ("app.py", ("-m", "app")),
        ("src/main.py", ("-c", "from src import main; main.serve()")),
    ],
    ids=["import", "python -m", "package"],
)
def test_a_script_and_its_importer_invalidate_each_other(tmp_path, write_app, script, importer):
    write_app(tmp_path / script)
    with Worker(tmp_path, script) as one, Worker(tmp_path, *importer) as other:
        stock = 0
        for reader, writer in ((one, other), (other, one)):
            for call in ("f.invalidate(1)", "f.invalidate_all()", "f.refresh(1)"):
                reader.each("f.refresh(1)", stock)
                assert reader.each("f(1)", -1) == [stock] * 3
                stock += 1
                writer.each(call, stock)
                assert reader.each("f(1)", stock) == [stock] * 3, call


@outside.needs("server")
def test_two_scripts_with_one_name_do_not_share_results(tmp_path, write_app):
    for job in ("sales", "wages"):
        write_app(tmp_path / job / "main.py")
    with Worker(tmp_path / "sales", "main.py") as sales, Worker(tmp_path / "wages", "main.py") as wages:
        assert (sales.each("f(1)", 1), wages.each("f(1)", 2)) == ([1] * 3, [2] * 3)


@outside.needs("server")
@pytest.mark.parametrize("start", [("app.py",), ("-m", "app")], ids=["script", "python -m"])
def test_a_spawned_child_has_the_keys_of_its_parent(tmp_path, write_app, start):
    write_app(app := tmp_path / "app.py")
    main = 'with multiprocessing.get_context("spawn").Pool(1) as pool: print(pool.apply(keys) == keys())'
    app.write_text(app.read_text().removesuffix("    serve()\n") + textwrap.indent(main, "    "))
    assert subprocess.check_output([sys.executable, *start], cwd=tmp_path, text=True, timeout=60) == "True\n"
