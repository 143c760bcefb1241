"""Sequences of timestamped writes, and their outcomes."""

from typing import Any, Literal, TypeAlias

from distributed_consistent_cache import Cache

Write: TypeAlias = tuple[Literal["put"], Any, int] | tuple[Literal["remove"], int]


def do(cache: Cache, write: Write, key: str = "key") -> bool:
    if write[0] == "put":
        return cache.put(key, write[1], write[2])
    return cache.remove(key, write[1])


# What is written, and what each answers; then what is held. A miss is (None, -1).
STORIES: dict[str, tuple[list[tuple[Write, bool]], tuple[Any, int]]] = {
    "nothing": ([], (None, -1)),
    "a first put": ([(("put", "a", 0), True)], ("a", 0)),
    "a newer put": ([(("put", "a", 1), True), (("put", "b", 2), True)], ("b", 2)),
    "an older put": ([(("put", "a", 2), True), (("put", "b", 1), False)], ("a", 2)),
    "the same put again": ([(("put", "a", 2), True), (("put", "a", 2), True)], ("a", 2)),
    "the same value at a later time": ([(("put", "a", 2), True), (("put", "a", 3), True)], ("a", 3)),
    "the same value at an earlier time": ([(("put", "a", 3), True), (("put", "a", 2), False)], ("a", 3)),
    "a newer remove": ([(("put", "a", 1), True), (("remove", 2), True)], (None, -1)),
    "a remove at the same time": ([(("put", "a", 1), True), (("remove", 1), True)], (None, -1)),
    "an older remove": ([(("put", "a", 2), True), (("remove", 1), False)], ("a", 2)),
    "a second remove": ([(("put", "a", 1), True), (("remove", 2), True), (("remove", 2), False)], (None, -1)),
    "a second, newer remove": ([(("put", "a", 1), True), (("remove", 2), True), (("remove", 3), False)], (None, -1)),
    "a put older than a remove": ([(("remove", 2), False), (("put", "a", 1), False)], (None, -1)),
    "a put as old as a remove": ([(("remove", 2), False), (("put", "a", 2), False)], (None, -1)),
    "a put newer than a remove": ([(("remove", 2), False), (("put", "a", 3), True)], ("a", 3)),
    "an older remove does not take the memory of a newer": (
        [(("remove", 5), False), (("remove", 2), False), (("put", "a", 4), False)],
        (None, -1),
    ),
    "an old put after a remove of a newer": (
        [(("put", "a", 5), True), (("remove", 6), True), (("put", "a", 5), False), (("put", "b", 6), False)],
        (None, -1),
    ),
    "None is a value": ([(("put", None, 1), True)], (None, 1)),
    "None replaces a value": ([(("put", "a", 1), True), (("put", None, 2), True)], (None, 2)),
    "the first and the last timestamp": ([(("put", "a", 0), True), (("put", "b", 2**63 - 1), True)], ("b", 2**63 - 1)),
    "a remove at the last timestamp is final": (
        [(("remove", 2**63 - 1), False), (("put", "a", 2**63 - 1), False)],
        (None, -1),
    ),
    "a remove at timestamp 0": ([(("put", "a", 0), True), (("remove", 0), True), (("put", "a", 0), False)], (None, -1)),
}

# Each bunch has one newest write, whatever the order.
BUNCHES: list[list[Write]] = [
    [("put", "a", 1), ("put", "b", 2), ("put", "c", 3), ("remove", 2)],
    [("put", "a", 1), ("put", "b", 1), ("put", 3, 1), ("put", None, 2)],
    [("put", "a", 1), ("put", "b", 1), ("remove", 1), ("remove", 0)],
    [("remove", 1), ("remove", 2), ("put", "a", 1), ("put", "b", 2), ("put", "c", 2)],
    [("put", "x" * 300, 7), ("put", b"x" * 300, 7), ("put", {"x": 300}, 8), ("put", {"x": 300}, 8)],
]
