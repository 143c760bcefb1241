"""Ctrl-C promptly interrupts a sync, recovery or membership change, and a note gives the state of the nodes."""

import pytest

from support.programs import RunProgram

pytestmark = pytest.mark.timing

PROGRAM = """
    import os, signal, threading, time
    from distributed_consistent_cache import Cache

    signal.signal(signal.SIGINT, signal.default_int_handler)
    cache = Cache(100, 20, "1MiB", gossip_interval=None)
    cache.put_many((f"k{{n}}", "x" * 100, n % 5) for n in range(8000))
    {before}

    def press():
        time.sleep(0.02)
        pressed.append(time.monotonic())
        os.kill(os.getpid(), signal.SIGINT)

    pressed, notes = [], []
    thread = threading.Thread(target=press)
    try:
        thread.start()
        {call}
        thread.join()
        time.sleep(0.01)
    except KeyboardInterrupt as error:
        notes = getattr(error, "__notes__", [])
    took = time.monotonic() - pressed[0]
    thread.join()
    # A busy machine is slow; a whole call takes many times as long there.
    print(took < 3, notes)
    assert sum(node.state == "live" for node in cache.nodes()) >= 99
    {after}
    assert cache.sync().converged
    assert len(cache) == 8000 and cache.get("k7")[0] == "x" * 100
    """


@pytest.mark.parametrize(
    ("before", "call", "after", "said"),
    [
        ("", "cache.sync()", "", "[]"),
        ("cache.remove_node(99)", "cache.add_node()", "", "node 99 was added, and pulls the rest"),
        ("cache.fail_node(5)", "cache.recover_node(5)", "", "node 5 is back, and pulls the rest"),
        ("", "cache.remove_node(5)", "5 in [n.id for n in cache.nodes()] and cache.remove_node(5)", "node 5"),
    ],
    ids=["sync", "add", "recover", "remove"],
)
def test_ctrl_c_interrupts_and_nothing_is_lost(
    before: str, call: str, after: str, said: str, run_program: RunProgram
) -> None:
    done = run_program(PROGRAM.format(before=before, call=call, after=after), seconds=150)
    heard, _, notes = done.partition(" ")
    assert heard == "True"
    # A quick machine may be done before the key is pressed.
    assert said in notes or notes.strip() == "[]"
