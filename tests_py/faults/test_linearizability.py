"""The linearizability check, on histories that are written out."""

import pytest

from faults.linearizability import Operation, violations


def call(client, began, name, argument=None, result=None, *, took=1, **fields):
    key = None if name == "clear" else "key"
    return Operation(client, name, key, argument, result, began, began + took)._replace(**fields)


SET = call("a", 0, "set", 1, True)
OVERWRITE = call("a", 10, "set", 2, True)
DELETE = call("a", 10, "delete", result=True)
ACQUIRE = call("a", 0, "acquire", "a", True)
LOST_SET = [SET, DELETE, call("b", 20, "set", 30, False, missed_at=5)]
REFUSED_ADD = call("b", 20, "add", 30.0, False, missed_at=5)
ITS_INCR = call("b", 40, "incr", result=31, missed_at=5)

ACCEPTED = {
    "old get during a set": [SET, OVERWRITE._replace(ended=30), call("b", 20, "get", result=1)],
    "new get during a set": [SET, OVERWRITE._replace(ended=30), call("b", 20, "get", result=2)],
    "get as old as its request": [SET, OVERWRITE, call("b", 20, "get", result=1, request_began=5)],
    "increments end out of order": [SET, call("a", 5, "incr", result=3), call("b", 4, "incr", result=2, took=9)],
    "incr and touch of a missing key": [call("a", 0, "incr"), call("a", 2, "touch", result=False)],
    "set during a clear is cleared": [call("b", 0, "clear", took=20), OVERWRITE, call("a", 30, "get")],
    "set during a clear stays": [call("b", 0, "clear", took=20), OVERWRITE, call("a", 30, "get", result=2)],
    "guarded set loses to a delete": [SET, DELETE, call("b", 20, "set", 3, False, missed_at=5), call("a", 30, "get")],
    "guarded add loses to a clear": [call("a", 10, "clear"), call("b", 20, "add", 3.0, False, missed_at=5)],
    "incr creates the counter of its rejected set": [*LOST_SET, call("a", 30, "get"), ITS_INCR],
    "lock is passed on": [ACQUIRE, call("a", 5, "release", "a", True), call("b", 10, "acquire", "b", True)],
    "clear releases a lock": [ACQUIRE, call("b", 5, "clear"), call("a", 10, "release", "a", False)],
}

REJECTED = {
    "old get after a set": [SET, OVERWRITE, call("b", 20, "get", result=1)],
    "get older than its request": [SET, OVERWRITE, call("b", 20, "get", result=1, request_began=15)],
    "get older than its client's set": [SET, OVERWRITE, call("a", 20, "get", result=1, request_began=5)],
    "gets go back during a set": [
        SET,
        OVERWRITE._replace(ended=50),
        call("b", 20, "get", result=2),
        call("c", 30, "get", result=1),
    ],
    "value that was never set": [SET, call("b", 20, "get", result=7)],
    "miss of a stored value": [SET, call("b", 20, "get")],
    "lost increment": [SET, call("a", 5, "incr", result=2), call("b", 5, "incr", result=2)],
    "two adds succeed": [call("a", 0, "add", 1, True), call("b", 0, "add", 2, True)],
    "two deletes succeed": [SET, DELETE, DELETE._replace(client="b")],
    "touch misses a stored value": [SET, call("b", 20, "touch", result=False)],
    "value survives a clear": [SET, call("b", 5, "clear"), call("a", 10, "get", result=1)],
    "clear removes a later set": [call("b", 5, "clear"), OVERWRITE, call("a", 20, "get")],
    "unguarded set is rejected": [SET, DELETE, call("b", 20, "set", 3, False)],
    "set loses to a delete before its miss": [SET, DELETE, call("b", 20, "set", 3, False, missed_at=15)],
    "set loses to its client's delete": [SET, DELETE, call("a", 20, "set", 3, False, missed_at=5)],
    "rejected set is read": [*LOST_SET, call("a", 30, "get", result=30), ITS_INCR],
    "another client continues a rejected set": [*LOST_SET, ITS_INCR._replace(client="a")],
    "a later request continues a rejected set": [*LOST_SET, ITS_INCR._replace(missed_at=35)],
    "rejected set survives its client's delete": [*LOST_SET, call("b", 30, "delete", result=False), ITS_INCR],
    "rejected set survives a later delete": [*LOST_SET, call("a", 30, "delete", result=False), ITS_INCR],
    "add of an int is rejected": [SET, DELETE, REFUSED_ADD._replace(argument=30)],
    "incr counts a rejected add too": [SET, DELETE, REFUSED_ADD, ITS_INCR],
    "incr continues an add that has failed on a value": [
        SET,
        DELETE,
        REFUSED_ADD,
        call("a", 15, "set", 7, True),
        call("a", 30, "delete", result=True),
        ITS_INCR,
    ],
    "rejected set replaces a value": [*LOST_SET, call("a", 30, "set", 7, True), ITS_INCR],
    "incr after a rejected set continues the deleted value": [*LOST_SET, ITS_INCR._replace(result=2)],
    "lock has two holders": [ACQUIRE, call("b", 10, "acquire", "b", True)],
    "lock is released by another": [ACQUIRE, call("b", 10, "release", "b", True)],
    "free lock is refused": [ACQUIRE, call("a", 5, "release", "a", True), call("b", 10, "acquire", "b", False)],
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_history_that_redis_or_a_documented_difference_explains_is_accepted(name):
    assert violations(ACCEPTED[name]) == []


@pytest.mark.parametrize("name", REJECTED)
def test_history_that_nothing_explains_is_rejected(name):
    assert [violation.key for violation in violations(REJECTED[name])] == ["key"]


def test_eviction_explains_a_miss_but_no_old_value():
    assert violations(REJECTED["miss of a stored value"], may_evict=True) == []
    assert violations(REJECTED["old get after a set"], may_evict=True)
    assert violations([SET, call("b", 10, "get"), call("b", 20, "get", result=1)], may_evict=True)


def test_violation_shows_only_the_calls_around_it():
    history = [call("a", 10 * value, "set", value, True) for value in range(100)]
    history += [call("b", 505, "get", result=7), call("b", 0, "set", 1, True, key="other")]

    (violation,) = violations(history)
    assert "b: get() -> 7" in str(violation)
    assert [operation.argument for operation in violation.operations] == [48, 49, 50, None, 51, 52, 53]
