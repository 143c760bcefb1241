"""Checks that one plain Redis server could have given the results of a history (linearizability).

The keys are checked one by one, which is enough (Herlihy and Wing, 1990). For each, a search looks for one order of the
operations that explains every result and respects real time. It is that of Wing and Gong, 1993, and visits no state
twice (Lowe, 2017).

The cache may differ from Redis in two documented ways, which each operation states for itself: a `get` may be as old as
its request, and a guarded write may be rejected. The `add` of an int is never guarded. A rejected `set` may still take
effect when its request goes on with an `incr`, which then gives the sum that Redis gives. No delete may
lie between the two.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

# The operations of each client that a description shows before and after the point where the search ended.
CONTEXT = 3


class Operation(NamedTuple):
    """One call. The operations of a client do not overlap, and all times are from one clock."""

    client: str
    # get, set, add, incr, touch, delete, clear, or a lock's acquire and release.
    name: str
    # None for a clear.
    key: str | None
    # The value to store, or a lock's token.
    argument: float | str | None
    # None for a miss, also of an `incr`.
    result: float | str | bool | None
    began: float
    ended: float
    # When the request of a `get` began, if it may be that old.
    request_began: float | None = None
    # When the request of a `set`, `add` or `incr` began, if that has missed the key and is guarded.
    missed_at: float | None = None

    @property
    def earliest(self) -> float:
        """The first time at which it may take effect."""
        return self.began if self.request_began is None else self.request_began


class Violation(NamedTuple):
    key: str
    # Those around the end of the longest valid order.
    operations: list[Operation]

    def __str__(self) -> str:
        lines = [f"no order explains these calls on {self.key}:"]
        start = self.operations[0].began
        for call in self.operations:
            earliest, began, ended = (round((time - start) * 1e6) for time in (call.earliest, call.began, call.ended))
            lines.append(
                f"{began:>9} to {ended:>7} us (from {earliest:>7})  {call.client}: "
                f"{call.name}({'' if call.argument is None else call.argument}) -> {call.result}"
            )
        return "\n".join(lines)


Value = int | str | None


class _State(NamedTuple):
    # How many operations of each client have taken effect.
    positions: tuple[int, ...]
    value: Value


def violations(history: Iterable[Operation], *, may_evict: bool = False) -> list[Violation]:
    """Returns one violation for each key that has any. With `may_evict`, a key may vanish at any time."""
    by_key = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    clears = by_key.pop(None, [])

    found = []
    for key, operations in by_key.items():
        first = min(min(operation.earliest, operation.missed_at or math.inf) for operation in operations)
        last = max(operation.ended for operation in operations)
        overlapping = [clear for clear in clears if first <= clear.ended and clear.began <= last]
        if unexplained := _search(operations + overlapping, may_evict):
            found.append(Violation(key, unexplained))
    return found


def _search(operations: list[Operation], may_evict: bool) -> list[Operation]:
    """Returns the operations at which every order of one key fails, or none if one succeeds."""
    by_client = defaultdict(list)
    for operation in sorted(operations, key=lambda operation: operation.began):
        by_client[operation.client].append(operation)
    deletes = [operation for operation in operations if operation.name in {"delete", "clear"}]
    rejectable = _rejectable(operations, deletes)
    queues = [list(_with_repeats(queue, rejectable, deletes)) for queue in by_client.values()]
    end = tuple(map(len, queues))

    start = _State((0,) * len(queues), None)
    pending = [start]
    visited = {start}
    while pending:
        state = pending.pop()
        if state.positions == end:
            return []
        successors = set(_successors(state, queues, rejectable, may_evict)) - visited
        visited |= successors
        pending += successors

    furthest = max((state.positions for state in visited), key=sum)
    around = [queue[max(0, at - CONTEXT) : at + CONTEXT] for queue, at in zip(queues, furthest, strict=True)]
    return sorted((operation for part in around for operation in part), key=lambda operation: operation.began)


def _rejectable(operations: list[Operation], deletes: list[Operation]) -> set[Operation]:
    """The guarded writes whose key another client may have deleted since their miss."""
    return {
        write
        for write in operations
        for delete in deletes
        if write.missed_at is not None
        and (write.name, type(write.argument)) != ("add", int)
        and delete.client != write.client
        and write.missed_at <= delete.ended
        and delete.began <= write.ended
    }


def _with_repeats(queue: list[Operation], rejectable: set[Operation], deletes: list[Operation]) -> Iterator[Operation]:
    """One client's operations, with a `repeat` between a `set` that may have been rejected and its `incr`."""
    rejected = None
    for operation in queue:
        if rejected and any(rejected.ended < delete.began and delete.ended < operation.began for delete in deletes):
            rejected = None
        if rejected and operation.name == "incr" and operation.missed_at == rejected.missed_at:
            yield operation._replace(name="repeat", argument=rejected.argument, result=None)
        yield operation

        if (operation.name, operation.result) != ("touch", False):
            is_refused_set = operation.name == "set" and operation.result is False
            rejected = operation if is_refused_set and operation in rejectable else None


def _successors(
    state: _State, queues: list[list[Operation]], rejectable: set[Operation], may_evict: bool
) -> Iterator[_State]:
    """The states after one more operation. None can take effect before another that had ended when it began."""
    heads = {
        client: queue[at]
        for client, (queue, at) in enumerate(zip(queues, state.positions, strict=True))
        if at < len(queue)
    }
    first_end = min(operation.ended for operation in heads.values())

    for client, operation in heads.items():
        if operation.earliest > first_end:
            continue
        positions = tuple(at + (other == client) for other, at in enumerate(state.positions))

        for before in {state.value, None} if may_evict else {state.value}:
            if operation.name == "repeat":
                # The repeat loses to a delete that overlaps the `set` or the `incr`.
                yield _State(positions, before)

            result, after = _redis(operation, before)
            if result == operation.result:
                yield _State(positions, after)

            if operation.result is False and operation in rejectable:
                yield _State(positions, before)
                if operation.name == "set":
                    # A rejected `set` deletes a value that differs from its own.
                    yield _State(positions, None)


def _redis(operation: Operation, value: Value) -> tuple[Value | bool, Value]:
    """The model of a key on Redis: the result of an operation, and the value after it."""
    exists = value is not None
    match operation.name:
        case "get":
            return value, value
        case "set":
            return True, operation.argument
        case "add" | "acquire":
            return not exists, value if exists else operation.argument
        case "repeat":
            return None, value if exists else operation.argument
        case "incr":
            return (value + 1, value + 1) if exists else (None, None)
        case "touch":
            return exists, value
        case "delete":
            return exists, None
        case "release":
            return (True, None) if value == operation.argument else (False, value)
        case "clear":
            return None, None
    raise ValueError(f"the model has no operation {operation.name!r}")
