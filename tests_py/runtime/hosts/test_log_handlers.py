"""Log handlers and finalizers run only where the program can expect them, and background records arrive promptly."""

import os
import pickle
import textwrap

import pytest

from distributed_consistent_cache import Cache
from support import outside

pytestmark = outside.needs("server")

PATCHES = {
    "threads": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

START = """
import atexit, gc, logging, logging.handlers, os, queue, signal, sys, threading, time
from distributed_consistent_cache import Cache, CacheError
from support.connecting import open_cache
from support.helpers import wait_until

def on_record(text, action):
    class Handler(logging.Handler):
        def emit(self, record):
            if text in record.getMessage():
                action(record)

    logging.getLogger().addHandler(Handler())
"""


@pytest.fixture
def run(run_program):
    def run(source, library="threads", seconds=60):
        if library != "threads":
            outside.require(library)
        return run_program(PATCHES[library] + START + textwrap.dedent(source), seconds=seconds)

    return run


@pytest.mark.parametrize("library", PATCHES)
def test_outage_is_logged_while_the_main_thread_waits(run, start_server, library):
    server = start_server()
    program = f"""
        logged, threads = threading.Event(), []
        on_record("the server is down", lambda _: (threads.append(threading.get_native_id()), logged.set()))
        cache = open_cache({server.url!r})
        os.kill({server.process.pid}, signal.SIGKILL)
        print(logged.wait(30), threads[0] == threading.get_native_id())
    """
    # Patched locks and sockets belong to the hub, so there a greenlet runs the handler.
    assert run(program, library) == f"True {library != 'threads'}\n"


@pytest.mark.parametrize("library", ["threads", "gevent"])
def test_handler_runs_on_another_thread_while_the_main_thread_computes(run, start_server, library):
    server = start_server()
    program = f"""
        threads = []
        on_record("the server is down", lambda _: threads.append(threading.get_native_id()))
        cache = open_cache({server.url!r})
        os.kill({server.process.pid}, signal.SIGKILL)
        while not threads:
            pass
        print(threads[0] == threading.get_native_id())
    """
    assert run(program, library) == "False\n"


@pytest.mark.parametrize("library", PATCHES)
def test_record_that_a_call_causes_is_logged_when_the_call_returns(run, start_server, library):
    program = f"""
        records = []
        on_record("before the last clear", records.append)
        cache = open_cache({start_server().url!r})
        before = time.time_ns() // 1000 - 60_000_000
        cache.clear()
        cache.put("row", "outdated", before)
        print(len(records))
    """
    assert run(program, library) == "1\n"


def test_call_logs_a_queued_record_if_no_thread_can_start(run, monkeypatch):
    # No machine has room for such a stack.
    monkeypatch.setenv("RUST_MIN_STACK", str(2**60))
    program = """
        cache, records = Cache(3, 3, "16KiB", gossip_interval=None), []
        on_record("dropped all its entries", records.append)
        cache.fail_node(2, lose_memory=False)
        for _ in range(400):
            cache.put_many((f"k{number}", b"value") for number in range(36))
            cache.sync()
            cache.fail_node(1)
            cache.recover_node(1)
        print(bool(records))
    """
    assert run(program) == "True\n"


@pytest.mark.fault
def test_cache_that_a_late_exit_function_drops_logs_its_lost_invalidations(run_program, start_server):
    server = start_server()
    program = f"""
        import atexit, logging, os, signal, sys
        logging.basicConfig(stream=sys.stdout)

        # It runs after the package's own exit function.
        @atexit.register
        def clean_up():
            cache = Cache.connect({server.url!r}, timeout=0.3)
            os.kill({server.process.pid}, signal.SIGSTOP)
            try:
                cache.remove("price")
            except CacheError:
                pass

        from distributed_consistent_cache import Cache, CacheError
    """
    assert "did not acknowledge" in run_program(textwrap.dedent(program))


def test_log_thread_ends_after_its_records(run, start_server):
    server = start_server()
    program = f"""
        records = []
        on_record("the server is down", records.append)
        cache = open_cache({server.url!r})
        print(threading.active_count())
        os.kill({server.process.pid}, signal.SIGKILL)
        wait_until(lambda: records and threading.active_count() == 1)
        print(records[0].threadName)
    """
    assert run(program) == "1\ncache-log\n"


@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
def test_fork_waits_for_a_running_handler_and_the_child_logs_too(run, start_server):
    first = start_server()
    second = start_server()
    program = f"""
        lock, entered, forking = threading.Lock(), threading.Event(), threading.Event()

        def handle(_):
            with lock:
                entered.set()
                forking.wait()

        on_record("the server is down", handle)
        os.register_at_fork(before=forking.set)
        cache = open_cache({first.url!r})
        os.kill({first.process.pid}, signal.SIGKILL)
        entered.wait()

        if os.fork() == 0:
            print(lock.locked(), flush=True)
            entered.clear()
            other = open_cache({second.url!r})
            os.kill({second.process.pid}, signal.SIGKILL)
            print(entered.wait(20), flush=True)
            os._exit(0)
        os.wait()
    """
    assert run(program) == "False\nTrue\n"


@pytest.mark.fault
def test_dropped_cache_keeps_the_propagating_exception_and_runs_no_handler(run, start_server):
    server = start_server()
    program = f"""
        records = []
        on_record("did not acknowledge", records.append)

        def stalled_cache():
            cache = Cache.connect({server.url!r}, timeout=0.3)
            os.kill({server.process.pid}, signal.SIGSTOP)
            return cache

        try:
            stalled_cache().remove("price")
        except CacheError:
            wait_until(lambda: records)
            print(records[0].threadName)
    """
    assert run(program) == "cache-log\n"


@pytest.mark.parametrize(
    "read", ["get_value('name')", "get('name')", "get_many(['name'])", "get_or_compute('name', str, ttl=60)"]
)
@pytest.mark.parametrize("repeats", [1, 300])
def test_finalizer_may_use_the_cache_while_a_lone_surrogate_is_read(run, read, repeats):
    program = f"""
        cache = Cache(1, compression=None)
        cache.set("name", "caf\\udce9" * {repeats})

        class Upload:
            def __init__(self):
                self.cycle = self

            def __del__(self):
                cache.delete("name of another")

        for number in range(3000):
            gc.set_threshold(1 + number % 7)
            Upload()
            cache.{read}
        print(cache.get_value("name") == "caf\\udce9" * {repeats})
    """
    assert run(program, seconds=30) == "True\n"


def test_handler_may_change_the_nodes_when_one_has_outgrown_its_capacity(run):
    program = """
        cache, joined = Cache(3, 3, "16KiB", gossip_interval=None), []
        on_record("dropped all its entries", lambda _: joined.append(cache.recover_node(0)))
        cache.fail_node(2, lose_memory=False)
        for _ in range(400):
            cache.put_many((f"k{number}", b"value") for number in range(36))
            cache.sync()
            cache.fail_node(1)
            cache.recover_node(1)
        wait_until(lambda: joined)
    """
    assert run(program, seconds=30) == ""


def test_handler_does_not_wait_for_a_computation_that_needs_its_lock(run):
    program = """
        cache, started, handling = Cache(), threading.Event(), threading.Event()

        def load_level():
            started.set()
            handling.wait()
            logging.warning("the level is loaded")
            return "high"

        def alert(_):
            handling.set()
            print(cache.get_or_compute("level", load_level, ttl=60))

        on_record("the disk is full", alert)
        on_record("is slow or hangs", print)
        threading.Thread(target=lambda: cache.get_or_compute("level", load_level, ttl=60)).start()
        started.wait()
        logging.warning("the disk is full")
    """
    assert run(program) == "high\n"


def test_error_for_pickling_a_cache_names_the_shared_alternative():
    with pytest.raises(TypeError, match="local://"):
        pickle.dumps(Cache())


@pytest.mark.timing
@pytest.mark.parametrize("library", PATCHES)
def test_program_that_logs_through_a_queue_survives_100_restarts(run, library):
    program = """
        from support import servers

        if "eventlet" in sys.modules:
            # Its `connect_ex` raises while the server's socket is missing.
            servers.socket = eventlet.patcher.original("socket")

        class Count(logging.Handler):
            downs = ups = 0

            def emit(self, record):
                Count.downs += "the server is down" in record.getMessage()
                Count.ups += "is up again" in record.getMessage()

        records = queue.Queue()
        logging.basicConfig(level=logging.INFO, handlers=[logging.handlers.QueueHandler(records)])
        logging.handlers.QueueListener(records, Count()).start()

        def log_until(name, count):
            while getattr(Count, name) < count:
                for number in range(200):
                    logging.info("row %d is imported", number)
                while not records.empty():
                    time.sleep(0.0001)

        server = servers.Server()
        caches = [open_cache(server.url, prefix=f"part{number}:") for number in range(6)]
        for restart in range(1, 101):
            downs = Count.downs
            server.kill()
            log_until("downs", downs + 1)

            # Until now, slower caches could report the previous restart.
            ups = Count.ups
            server.start()
            log_until("ups", ups + 1)
        print(restart)
    """
    assert run(program, library, seconds=400) == "100\n"


def test_handler_of_a_background_record_blocks_only_the_signals_that_the_program_blocks(run, start_server):
    server = start_server()
    program = f"""
        masks = queue.Queue()
        on_record("the server is down", lambda _: masks.put(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
        signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
        cache = open_cache({server.url!r})
        os.kill({server.process.pid}, signal.SIGKILL)
        print(masks.get(timeout=30) == {{signal.SIGUSR1}})
    """
    # A process that the handler starts inherits its mask.
    assert run(program) == "True\n"
