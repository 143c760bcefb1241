"""A script exits with 0, whatever the cache's threads are doing then.

DCC_EXIT_SCRIPTS is the number of ordinary scripts to run. DCC_EXIT_PYTHONS lists other interpreters, as PATH does.
"""

import collections
import itertools
import os
import shutil
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import distributed_consistent_cache
from distributed_consistent_cache import _local
from support.connecting import open_local

SCRIPTS = int(os.environ.get("DCC_EXIT_SCRIPTS", "12"))
SCRIPTS_AT_ONCE = 6
PYTHONS = [sys.executable, *filter(None, os.environ.get("DCC_EXIT_PYTHONS", "").split(os.pathsep))]

pytestmark = pytest.mark.parametrize("python", PYTHONS, ids=range(len(PYTHONS)))

# The finalizer of `Endless` asks for the GIL until Python ends its thread. `Late` keeps the process alive for that.
FORCED = """
import sys, threading, time
from distributed_consistent_cache import Cache

is_inside = threading.Event()

class Endless:
    def __call__(self, event):
        pass
    dumps = loads = __call__
    def __del__(self):
        is_inside.set()
        while True:
            time.sleep(0.001)

class Late:
    def __del__(self, sleep=time.sleep):
        sleep(0.1)

sys.modules["late"] = Late()

def drop_a_cache(*_):
    if threading.current_thread() is not threading.main_thread():
        Cache(serializer=Endless())
    return "text"
"""

FINALIZERS = {
    "event thread drops a callback": """
        with Cache() as cache:
            cache.on_event(Endless())
    """,
    "event thread drops a cache": """
        with Cache() as cache:
            cache.on_event(lambda event, other=Cache(serializer=Endless()): None)
    """,
    "refresh thread": """
        cache = Cache()
        while not is_inside.wait(0.01):
            cache.get_or_compute("key", drop_a_cache, ttl=0.01, stale=600, soft_timeout=0.01, background=True)
    """,
    "credentials thread": """
        from distributed_consistent_cache._runtime import credentials
        credentials.REFRESH_SECONDS = 0.01
        cache = Cache.connect(f"unix://{sys.argv[1]}", credentials=drop_a_cache, connect_timeout=None)
    """,
    "thread of the program drops a callback": """
        caches = [Cache()]
        caches[0].on_event(Endless())
        threading.Thread(target=caches.clear, daemon=True).start()
    """,
}

# A daemon thread reads a value, and stays in the hook that the argument names.
READING = """
class Row:
    __slots__ = ("name",)

class Table(dict):
    pass

row = Row()
row.name = "Ada"
cache = Cache()
containers = {"dict": {row: 1}, "set": {row}, "frozenset": frozenset([row])}
cache.put("key", [Table(first=1), containers[sys.argv[2]]])

hook = sys.argv[1]
setattr(Table if hook == "__setitem__" else Row, hook, lambda *_: Endless.__del__(None))
threading.Thread(target=cache.get, args=["key"], daemon=True).start()
is_inside.wait()
"""

ORDINARY = """
import sys
from distributed_consistent_cache import Cache

url, feature, ending = sys.argv[1:]
cache = Cache.from_url(url, timeout=20, connect_timeout=60, decode="plain")
if feature == "on_event":
    cache.on_event(lambda event, log=open(sys.executable, "rb"): None)
if feature == "serve":
    cache.serve()

cache.put("user:1", "Ada", 1)
assert cache.get("user:1") == ("Ada", 1)
if ending == "closed":
    cache.close()
"""


def run_script(python, source, *arguments):
    environment = os.environ | {"PYTHONPATH": str(Path(distributed_consistent_cache.__file__).parents[1])}
    command = [python, "-c", source, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize("case", FINALIZERS)
def test_exit_is_clean_while_a_finalizer_runs_under_native_code(python, case, tmp_path):
    source = f"{FORCED}{textwrap.dedent(FINALIZERS[case])}\nis_inside.wait()"

    done = run_script(python, source, tmp_path / "absent")

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("hook", "container"),
    [
        *((hook, "dict") for hook in ("__new__", "__getattr__", "__setstate__", "__setattr__", "__setitem__")),
        *(("__hash__", container) for container in ("dict", "set", "frozenset")),
    ],
)
def test_exit_is_clean_while_a_read_runs_a_hook_of_its_value(python, hook, container):
    done = run_script(python, FORCED + READING, hook, container)

    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_scripts_that_use_a_cache_and_end_all_exit_with_zero(python, start_server):
    name = f"exits-{os.getpid()}"
    kinds = itertools.product([f"local://{name}", start_server().url], ["", "on_event", "serve"], ["closed", "open"])
    scripts = itertools.islice(itertools.cycle(kinds), SCRIPTS)

    with open_local(name), ThreadPoolExecutor(SCRIPTS_AT_ONCE) as pool:
        runs = list(pool.map(lambda arguments: run_script(python, ORDINARY, *arguments), scripts))
    shutil.rmtree(_local.folder_of(name), ignore_errors=True)

    failures = [(done.args[3:], done.stderr) for done in runs if done.returncode != 0]
    assert collections.Counter(done.returncode for done in runs) == {0: SCRIPTS}, failures
