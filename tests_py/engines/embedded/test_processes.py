"""A process that forks, ends or is interrupted while it has a cache does so cleanly and at once."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, repeat
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.programs import RunProgram

forks = pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork here")

# What a program below begins with. `in_child` forks, runs something there, and returns the child's exit code.
START = """
import os, signal, sys, threading, time
from distributed_consistent_cache import Cache, ClosedError

cache = Cache(4, 2, gossip_interval=0.005)
cache.put_many((f"key {number}", number, 1) for number in range(1000))
# Everything that starts threads has been used.
cache.sync()
len(cache)

def in_child(run):
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        try:
            run()
        except BaseException:
            import traceback
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        done, status = os.waitpid(child, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.002)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return "the child hangs"

def check_parent():
    assert cache.put("parent", "goes on")
    assert cache.get("parent")[0] == "goes on"
    assert cache.put_many((f"more {number}", number) for number in range(1000)) == []
    assert cache.sync().converged
"""


@forks
def test_forked_child_has_a_copy_of_the_cache(run_program: RunProgram) -> None:
    program = (
        START
        + """
node = cache.node(0)

def child():
    assert cache.closed and "not used since the fork" in repr(cache)
    assert cache.get("key 1") == (1, 1)
    assert not cache.closed and "fork" not in repr(cache)
    assert node.get("key 1") in ((1, 1), (None, -1))
    assert node.put("by node", 1) and cache.get("by node")[0] == 1
    assert len(cache) == len(list(cache)) == 1001
    assert cache.put("key 1", 2, 2) and cache.remove("key 2", 2)
    assert cache.put_many((f"more {number}", number) for number in range(500)) == []
    assert len(cache.get_many(f"more {number}" for number in range(500))) == 500
    assert cache.remove_many(["key 3"], 2) == 1
    cache.fail_node(0)
    assert cache.sync().converged
    cache.recover_node(0)
    cache.remove_node(cache.add_node())
    assert cache.nodes() and cache.owners("key 1") and cache.stats() and cache.metrics() and cache.advise()
    assert cache.clear(2**62) > 1000
    assert "not used" not in repr(cache)
    cache.close()
    assert cache.closed
    try:
        cache.get("key 1")
    except ClosedError:
        pass

assert in_child(child) == 0
assert cache.get("key 1") == (1, 1) and cache.get("key 2") == (2, 1) and not cache.closed
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
def test_gossip_resumes_in_a_forked_child_at_its_first_call(run_program: RunProgram) -> None:
    program = (
        START
        + """
def threads():
    return sorted(open(f"/proc/self/task/{thread}/comm").read().strip() for thread in os.listdir("/proc/self/task"))

def child():
    assert len(threads()) == 1, threads()
    cache.cut([0], [1, 2, 3])
    for number in range(100):
        cache.put(f"key {number}", "newer", 2)
    cache.heal()
    deadline = time.monotonic() + 15
    # A thread has its name a moment after it has begun.
    while "cache-gossip" not in threads():
        assert time.monotonic() < deadline, threads()
        time.sleep(0.01)
    while cache.gauges().unseen_writes:
        assert time.monotonic() < deadline, cache.gauges()
        time.sleep(0.01)

if os.path.exists("/proc/self/task"):
    assert in_child(child) == 0
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
def test_other_fork_handlers_can_use_the_cache(run_program: RunProgram) -> None:
    program = """
        import os
        box = {}
        def used():
            assert box["cache"].put("key", os.getpid()) is True
            assert box["cache"].get("key")[0] == os.getpid()
        # Before the import, so that none of the package's own can come first.
        os.register_at_fork(before=used, after_in_parent=used, after_in_child=used)
        from distributed_consistent_cache import Cache
        box["cache"] = Cache(gossip_interval=0.01)
        os.register_at_fork(before=used, after_in_parent=used, after_in_child=used)
        for _ in range(20):
            child = os.fork()
            if child == 0:
                used()
                os._exit(0)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        used()
    """
    assert run_program(program) == ""


@forks
def test_a_fork_that_bypasses_python_does_not_deadlock(run_program: RunProgram) -> None:
    program = (
        START
        + """
import ctypes
fork = ctypes.PyDLL(None).fork
child = fork()
if child == 0:
    signal.alarm(20)
    assert cache.get("key 1") == (1, 1) and cache.put("key 1", 2, 2)
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
def test_http_server_stays_with_the_parent_and_a_child_may_start_its_own(run_program: RunProgram) -> None:
    program = (
        START
        + r"""
import socket, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
server = cache.serve(port=range(21000, 21100))
# A client that is connected while the process forks.
connected = socket.create_connection(("127.0.0.1", server.port))
connected.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost:%d\r\n\r\n" % server.port)
assert connected.recv(1000).startswith(b"HTTP/1.1 200")

def child():
    assert server.closed and "another process" in repr(server)
    try:
        server.port
        raise AssertionError
    except ClosedError as error:
        assert "parent" in str(error)
    own = cache.serve(port=range(21000, 21100))
    assert own.port != port
    assert opener.open(own.url + "healthz", timeout=10).read() == b"ok\n"
    own.close()
    server.close()

port = server.port
for _ in range(3):
    assert in_child(child) == 0
assert opener.open(server.url + "healthz", timeout=10).read() == b"ok\n"
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
def test_callbacks_are_called_in_a_forked_child_too(run_program: RunProgram) -> None:
    program = (
        START
        + """
heard = []
cache.on_event(lambda event: heard.append((event.kind, os.getpid())))
cache.fail_node(1)
while not heard:
    time.sleep(0.001)

def child():
    heard.clear()
    cache.fail_node(0)
    deadline = time.monotonic() + 15
    while ("node_failed", os.getpid()) not in heard:
        assert time.monotonic() < deadline, heard
        time.sleep(0.001)
    assert len([kind for kind, _ in heard if kind == "node_failed"]) == 1

assert in_child(child) == 0
cache.recover_node(1)
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
def test_a_forked_child_may_make_its_own_cache(run_program: RunProgram) -> None:
    program = (
        START
        + """
def child():
    with Cache(4, 2, gossip_interval=0.005) as own:
        assert own.put("key", 1, 1)
        assert own.get("key") == (1, 1)
        assert own.put_many((f"key {number}", number) for number in range(1000)) == []
        assert len(own.get_many(f"key {number}" for number in range(1000))) == 1000
        assert len(own) == len(list(own)) == 1001
        own.fail_node(0)
        assert own.sync().converged
        own.recover_node(0)
        own.remove_node(own.add_node())
        assert own.clear(1) == 1
        own.clear()
        assert len(own) == 0
        # And a grandchild.
        def grandchild():
            with Cache(2) as its_own:
                its_own.put_many((f"key {number}", number) for number in range(1000))
                assert its_own.sync().converged
        assert in_child(grandchild) == 0

for _ in range(3):
    assert in_child(child) == 0
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
@pytest.mark.parametrize(
    "leave", ["os._exit(0)", "sys.exit(0)", "pass", "del cache; import gc; gc.collect()", "cache.close()"]
)
def test_a_forked_child_ends_cleanly(leave: str, run_program: RunProgram) -> None:
    program = f"""
{START}
sys.stdout.flush()
child = os.fork()
if child == 0:
    signal.alarm(20)
    {leave}
else:
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    check_parent()
"""
    assert run_program(program) == ""


@forks
def test_forked_child_can_exit_an_inherited_with_block(run_program: RunProgram) -> None:
    program = """
        import os, sys
        from distributed_consistent_cache import Cache
        child = 0
        with Cache(gossip_interval=0.01) as cache:
            cache.put("key", 1)
            child = os.fork()
        if child:
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    """
    assert run_program(program) == ""


@pytest.mark.slow
@forks
def test_forking_while_other_threads_use_the_cache_does_not_deadlock(run_program: RunProgram) -> None:
    program = (
        START
        + """
ended = False
def work(thread):
    step = 0
    while not ended:
        step += 1
        cache.put(f"thread {thread}", bytes(step % 50_000))
        cache.get(f"thread {thread}")
        cache.put_many((f"{thread} {number}", number) for number in range(100))
        if thread == 0:
            cache.fail_node(0)
            cache.recover_node(0)
        if thread == 1:
            Cache(2, gossip_interval=0.001).put("key", 1)

threads = [threading.Thread(target=work, args=(thread,)) for thread in range(8)]
for thread in threads:
    thread.start()

def child():
    assert cache.get("key 1") == (1, 1)
    assert cache.put("key 1", "the child's", 2)
    assert len(cache) >= 1000
    assert cache.sync().converged
    cache.close()
    own = Cache(3, gossip_interval=0.005)
    assert own.put_many((f"key {number}", number) for number in range(500)) == []
    assert own.sync().converged
    own.close()

for _ in range(50):
    assert in_child(child) == 0
ended = True
for thread in threads:
    thread.join()
check_parent()
"""
    )
    assert run_program(program) == ""


@forks
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_works_with_an_open_cache(method: str, tmp_path: Any, run_program: RunProgram) -> None:
    # Under `spawn` the child imports this file.
    (tmp_path / "work.py").write_text(
        "from distributed_consistent_cache import Cache\n"
        "def work(number):\n"
        "    with Cache(3) as cache:\n"
        "        cache.put_many((f'key {n}', n * number) for n in range(300))\n"
        "        return sum(value for value, _ in cache.get_many(cache).values())\n"
    )
    program = f"""
        import multiprocessing, sys
        sys.path.insert(0, {str(tmp_path)!r})
        import work
        from distributed_consistent_cache import Cache
        if __name__ == "__main__":
            with Cache(gossip_interval=0.005) as cache:
                cache.put_many((f"key {{number}}", number) for number in range(1000))
                cache.sync()
                with multiprocessing.get_context({method!r}).Pool(2) as pool:
                    print(pool.map(work.work, range(4)))
                cache.put("key", 1)
    """
    sums = [sum(range(300)) * number for number in range(4)]
    assert run_program(program) == f"{sums}\n"


ENDINGS = {
    "a cache that is open": "",
    "many caches": "caches = [Cache(3, gossip_interval=0.001) for _ in range(50)]",
    "a cache without gossip": "other = Cache(gossip_interval=None)",
    "a cache that waits for an hour": "other = Cache(gossip_interval=3600)",
    "a cache in a cycle": "loop = [cache]; loop.append(loop)",
    "a cache in a module": "import sys; sys.modules['keeps it'] = cache",
    "an iterator": "keys = iter(cache)",
    "a node": "node = cache.node(0); del cache",
    "an exit function that uses it": (
        "import atexit; atexit.register(lambda: (cache.put('late', 1), print(cache.get('late')[0])))"
    ),
    "sys.exit": "import sys; sys.exit(0)",
    "a thread that ends later": (
        "threading.Thread(target=lambda: (threading.main_thread().join(), cache.put('key', 1))).start()"
    ),
    "an object that uses it when it is dropped": """
class Late:
    def __del__(self):
        try:
            cache.put("late", 1)
        except (ClosedError, NameError, TypeError):
            pass
late = Late()
""",
}


@pytest.mark.parametrize("what", ENDINGS)
@pytest.mark.fault
def test_process_exits_promptly_with_an_open_cache(what: str, run_program: RunProgram) -> None:
    program = START + ENDINGS[what]
    started = time.monotonic()
    assert run_program(program, seconds=30) in ("", "1\n")
    assert time.monotonic() - started < 20


@pytest.mark.slow
def test_a_process_ends_while_daemon_threads_use_the_cache(run_program: RunProgram) -> None:
    program = (
        START
        + """
have_started = threading.Barrier(7)

def work(thread):
    large = bytes(100_000)
    have_started.wait()
    while True:
        try:
            cache.put(f"thread {thread}", {"thread": [thread]})
            cache.get(f"thread {thread}")
            cache.put(f"large {thread}", large)
            cache.get(f"large {thread}")
            cache.put_many((f"{thread} {number}", number) for number in range(300))
            cache.get_many(f"{thread} {number}" for number in range(300))
            len(cache)
            cache.sync()
            if thread == 0:
                cache.fail_node(0)
                cache.recover_node(0)
        except ClosedError:
            # Goes on: also an answer takes the GIL.
            pass

for thread in range(6):
    threading.Thread(target=work, args=(thread,), daemon=True).start()
have_started.wait()
# Let the threads spread over the calls.
time.sleep(0.05)
"""
    )
    for _ in range(20):
        assert run_program(program, seconds=30) == ""


CALLED_BACK = """
import collections, pickle, warnings
inside = threading.Event()

def spin(*_):
    inside.set()
    while True:
        time.sleep(0.0001)

def spins(method, base=object):
    return type("Spins", (base,), {method: spin})()

class Unpickled:
    def __reduce__(self):
        return spin, ()

class Ends:
    def __del__(self, sleep=time.sleep):
        sleep(0.05)

# The end takes long enough for the thread to ask for the GIL.
sys.modules["ends"] = Ends()
warnings.simplefilter("always")
warnings.showwarning = spin
threading.Thread(target=lambda: CALL, daemon=True).start()
assert inside.wait(20)
"""


@pytest.mark.parametrize(
    "call",
    [
        "cache.memoize(ttl=9)(spin)(1)",
        "cache.memoize(ttl=9)(lambda text: spin())('a')",
        "cache.put('a', spins('__reduce__'))",
        "cache.put('a', Unpickled()) and cache.get('a')",
        "cache.put('a', [pickle.PickleBuffer(bytearray(200_000)), Unpickled()]) and cache.get('a')",
        "cache.put('a', 1, spins('__index__'))",
        "cache.put('a', 1, ttl=spins('__float__'))",
        "cache.put_many(spins('items', collections.UserDict))",
        "cache.put_many(spins('__len__', collections.UserDict))",
        "cache.put_many(spins('__iter__'))",
        "cache.get_many(map(spin, 'a'))",
        "cache.remove_many(map(spin, 'a'))",
        "cache.cut(map(spin, 'a'), [1])",
        "cache.save(spins('__fspath__'))",
    ],
)
def test_process_exits_while_a_daemon_thread_runs_user_code_inside_a_call(call: str, run_program: RunProgram) -> None:
    assert run_program(START + CALLED_BACK.replace("CALL", call), seconds=30) == ""


def test_no_method_imports_lazily_because_a_fork_could_leave_the_import_locked(run_program: RunProgram) -> None:
    program = """
import sys
from distributed_consistent_cache import Cache
before, cache = set(sys.modules), Cache()
for part in cache, cache.namespace("users"):
    part.get_or_compute("a", lambda: {range(3)}, ttl=9, tags=["tag"]), part.get("a"), part.pop("a"), part.incr("b")
    part.memoize(ttl=9)(lambda number: number)(1)
    part.mapping().update(c=1)
print(sorted(set(sys.modules) - before))
"""
    assert run_program(program) == "[]\n"


@forks
def test_child_refreshes_ahead_after_a_fork_during_a_refresh(run_program: RunProgram) -> None:
    program = """
def refresh(key, factory):
    cache.put(key, 0, ttl=40)
    cache.get_or_compute(key, factory, ttl=100, refresh_ahead=0.5)

done = threading.Event()
for number in range(20):
    refresh(str(number), done.wait)
called = threading.Event()
print(in_child(lambda: (refresh("in the child", called.set), called.wait())))
done.set()
"""
    assert run_program(START + program) == "0\n"


@forks
def test_child_can_drop_a_node_that_holds_the_last_reference_to_its_cache(run_program: RunProgram) -> None:
    assert run_program(START + "last = [cache.node(0)]; del cache; print(in_child(last.clear))") == "0\n"


def slowly(of: Iterable[Any]) -> Iterator[Any]:
    for item in of:
        time.sleep(0.001)
        yield item


# A bulk call, and its endless input. An iterator that is written in C runs no Python code that would notice a signal.
ENDLESS: dict[str, tuple[str, Callable[[], Iterator[Any]]]] = {
    "put_many of a slow generator": ("put_many", lambda: slowly((str(number), number) for number in count())),
    "put_many of C": ("put_many", lambda: zip(map(str, count()), repeat(1))),
    "put_many of one key": ("put_many", lambda: repeat(("key", 1, 1))),
    "get_many of C": ("get_many", lambda: map(str, count())),
    "get_many of a slow generator": ("get_many", lambda: slowly(map(str, count()))),
    "remove_many of C": ("remove_many", lambda: map(str, count())),
}


@pytest.mark.skipif(sys.platform == "win32", reason="signals are sent another way there")
@pytest.mark.parametrize("name", ENDLESS)
@pytest.mark.own_process
def test_ctrl_c_ends_a_bulk_call_and_the_cache_still_works(name: str, ctrl_c: Callable[[float], object]) -> None:
    cache, (method, make_items) = Cache(3, 2, "64KiB", gossip_interval=0.01), ENDLESS[name]
    cache.put("before", 1, 1)
    items = make_items()

    def first_item_then_ctrl_c() -> Iterator[Any]:
        yield next(items)
        ctrl_c(0.1)

    with pytest.raises(KeyboardInterrupt):
        getattr(cache, method)(chain(first_item_then_ctrl_c(), items))
    assert cache.put("after", 2, 2**62) is True
    assert cache.get("after") == (2, 2**62)
    assert cache.sync().converged
    if method == "put_many":
        assert len(cache) > 2


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="threads are not to be seen here")
def test_threads_of_a_cache_leave_signals_to_the_program(run_program: RunProgram) -> None:
    program = """
        import os, signal
        from pathlib import Path
        from distributed_consistent_cache import Cache
        from support.helpers import wait_until

        cache = Cache(gossip_interval=0.01)
        cache.serve()
        cache.on_event(print)
        threads = Path("/proc/self/task")

        def takes_signals(thread):
            held_back = (thread / "status").read_text().partition("SigBlk:")[2].split()[0]
            return not int(held_back, 16) >> (signal.SIGTERM - 1) & 1

        assert len(list(threads.iterdir())) >= 4
        # The one that calls back holds them back as soon as it waits.
        wait_until(lambda: [int(one.name) for one in threads.iterdir() if takes_signals(one)] == [os.getpid()])
    """
    assert run_program(program) == ""
