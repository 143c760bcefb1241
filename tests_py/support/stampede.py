"""Has many threads of many processes miss one key at once."""

import contextlib
import subprocess
import sys

# Each process says that it is ready, waits until it is told to begin, and says how often it computed.
PROGRAM = """
import sys, threading, time
from distributed_consistent_cache import Cache

cache, calls = {cache}, []

def compute():
    calls.append(1)
    # Time for the other processes to miss too.
    time.sleep(0.3)
    return {{"rows": 12}}

def call():
    gate.wait()
    assert cache.get_or_compute("report", compute, ttl=60) == {{"rows": 12}}

gate = threading.Event()
threads = [threading.Thread(target=call) for _ in range({threads})]
for thread in threads:
    thread.start()
print("ready", flush=True)
sys.stdin.readline()
gate.set()
for thread in threads:
    thread.join()
print(len(calls), flush=True)
"""


def computations(cache: str, *, processes: int, threads: int) -> int:
    """How often the value was computed in all of them."""
    source = PROGRAM.format(cache=cache, threads=threads)
    with contextlib.ExitStack() as stack:
        all_ = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
            )
            for _ in range(processes)
        ]
        stack.callback(lambda: [process.kill() for process in all_])
        for process in all_:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        outputs = [process.communicate("go\n", timeout=60)[0] for process in all_]
    return sum(int(output) for output in outputs)
