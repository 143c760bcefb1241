"""A child works although its parent forked while another thread made the process's first memoized call."""

import os

import pytest

pytestmark = [pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork here"), pytest.mark.slow]

# The first call initialises lazy statics, so each round needs a process that has not made one yet.
PROGRAM = """
    import os, signal, sys, threading
    from distributed_consistent_cache import Cache

    def fork_during_first_call(switch_seconds):
        function = Cache(nodes=1).memoize(lambda number: str(number) * 600, ttl=60)
        sys.setswitchinterval(switch_seconds)
        threading.Thread(target=lambda: [function(1) for _ in range(20)], daemon=True).start()
        if (child := os.fork()) == 0:
            signal.alarm(20)
            os._exit(function(2) != "2" * 600)
        os._exit(os.waitpid(child, 0)[1] != 0)

    for number in range(1, 101):
        if (parent := os.fork()) == 0:
            fork_during_first_call(number / 1e6)
        assert os.waitpid(parent, 0)[1] == 0, f"the child of round {number} hung or failed"
"""


def test_child_does_not_wait_for_a_static_that_its_parent_was_initialising(run_program):
    assert run_program(PROGRAM, seconds=120) == ""
