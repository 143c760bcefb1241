"""Calls work after Rust's thread-locals are destroyed. uWSGI finalizes Python that late, inside C's `exit`."""

import sys

import pytest

EXIT_LIKE_UWSGI = (
    "import ctypes; libc = ctypes.PyDLL(None); "
    "libc.__cxa_atexit(ctypes.pythonapi.Py_Finalize, None, None); libc.exit(0)"
)


def test_exit_functions_and_finalizers_can_use_the_cache(run_program, url):
    output = run_program(f"""
        import atexit
        from runtime.hosts.workloads import *

        class Finalized:
            def __init__(self):
                self.cache = Cache.from_url({url!r}, prefix="finalized:", **OPTIONS)

            def __del__(self):
                self.cache.put("key", "finalizer")
                print(self.cache.get("key")[0], flush=True)

        def work():
            blocking({url!r})
            print("function")

        work()
        atexit.register(work)
        finalized = Finalized()
        atexit.register(globals().pop, "finalized")
        {EXIT_LIKE_UWSGI}
    """)

    assert output.split() == ["function", "finalizer", "function"]


def test_the_first_delete_can_come_after_imports_have_ended(run_program, url):
    output = run_program(f"""
        import os, sys, types
        from runtime.hosts.workloads import *

        class Finalized:
            cache = Cache.from_url({url!r}, **OPTIONS)

            def __del__(self, write=os.write):
                self.cache.remove("key")
                write(1, b"removed")

        sys.modules["application"] = types.SimpleNamespace(finalized=Finalized())
        {EXIT_LIKE_UWSGI}
    """)

    assert output == "removed"


def test_a_pending_delete_arrives_and_threads_finish(run_program, start_server):
    server = start_server()
    connect = f"from runtime.hosts.workloads import *; cache = Cache.connect({server.url!r}, **OPTIONS)"

    output = run_program(f"""
        import logging, socket
        from distributed_consistent_cache import CacheError
        {connect}

        def ask(command):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect({server.socket!r})
                connection.sendall(command + b"\\r\\n")
                assert connection.recv(100) == b"+OK\\r\\n"

        def finish_last():
            threading.main_thread().join()
            print("finished")

        logging.disable(logging.WARNING)
        cache.put("price", "old")
        ask(b"CONFIG SET min-replicas-to-write 1")
        try:
            cache.remove("price")
        except CacheError:
            print("pending")

        # These hooks run in reverse order, so the server accepts writes just before the package's hook.
        threading._register_atexit(ask, b"CONFIG SET min-replicas-to-write 0")
        threading.Thread(target=finish_last).start()
        {EXIT_LIKE_UWSGI}
    """)

    assert output.split() == ["pending", "finished"]
    assert run_program(f"{connect}; print(cache.get_value('price'))") == "None\n"


def test_an_error_in_the_exit_hook_is_logged_and_threads_finish(run_program):
    output = run_program("""
        import logging, sys, threading
        from distributed_consistent_cache._runtime import exit as _exit

        def finish_last():
            threading.main_thread().join()
            print("finished")

        logging.basicConfig(stream=sys.stdout)
        _exit._deliver_pending = lambda: 1 / 0
        threading.Thread(target=finish_last).start()
    """)

    assert "pending invalidations were not delivered" in output
    assert output.endswith("finished\n")


@pytest.mark.skipif(sys.platform != "linux", reason="it relies on the order of Linux's thread destructors")
def test_the_last_destructor_of_a_thread_can_use_the_cache(run_program, url):
    """By then `std::thread::current` is gone too, as it is inside `exit` on macOS."""
    run_program(f"""
        import ctypes
        from runtime.hosts.workloads import *

        libc = ctypes.CDLL(None)
        key = ctypes.c_uint()

        def work():
            blocking({url!r})
            awaited({url!r})
            calls.append(1)

        @ctypes.CFUNCTYPE(None, ctypes.c_void_p)
        def destructor(rounds_left):
            if rounds_left > 1:
                libc.pthread_setspecific(key, ctypes.c_void_p(rounds_left - 1))
            else:
                work()

        @ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)
        def start(_):
            work()
            libc.pthread_setspecific(key, ctypes.c_void_p(3))

        calls = []
        thread = ctypes.c_void_p()
        libc.pthread_key_create(ctypes.byref(key), destructor)
        libc.pthread_create(ctypes.byref(thread), None, start, None)
        libc.pthread_join(thread, None)

        assert calls == [1, 1]
    """)
