"""On Windows threads ask servers for tasks: they know every verb that an event loop knows elsewhere."""

from inspect import signature

from distributed_consistent_cache._aio.thread_fallback import ThreadedCalls
from distributed_consistent_cache._core import _Conversations

NO_VERBS = {"are_for", "are_here", "fileno", "leave", "turn"}


def arguments(kind: type) -> dict[str, list[str]]:
    verbs = {name for name in vars(kind) if not name.startswith("_")} - NO_VERBS
    # `read_quorum` and `write_quorum` are `quorum` there.
    return {verb: [name.rpartition("_")[2] for name in signature(getattr(kind, verb)).parameters] for verb in verbs}


def test_threads_have_the_verbs_of_a_loop_with_the_same_arguments() -> None:
    assert arguments(ThreadedCalls) == arguments(_Conversations)
