"""Sizes around the thresholds for large values, and objects with out-of-band buffers."""

import pickle
from typing import Any

# Around the size from which buffers are beside the pickle.
SIZES = [0, 1, 1000, 16 * 1024 - 1, 16 * 1024, 16 * 1024 + 1, 70_000, 2**20]


class Framed:
    """An object of the user's own that offers its buffers."""

    def __init__(self, *buffers: Any) -> None:
        self.buffers = list(buffers)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Framed, tuple(map(pickle.PickleBuffer, self.buffers))


class LooksAtReads:
    """Says when it is read."""

    read = 0

    def __init__(self, size: int) -> None:
        self.buffer = bytearray(size)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return read_a_look, (pickle.PickleBuffer(self.buffer),)


def read_a_look(_: Any) -> int:
    LooksAtReads.read += 1
    return LooksAtReads.read
