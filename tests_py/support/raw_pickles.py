"""Pickles that no pickler wrote, in a cache: any bytes can be put as if pickle had written them.

Import this first in a program of its own: it replaces `pickle.Pickler` before the first put, which looks it up.
"""

import itertools
import pickle
from collections.abc import Callable
from typing import Any

from distributed_consistent_cache import Cache

CPYTHONS_PICKLER = pickle.Pickler

_timestamps = itertools.count()
_compared: Cache[Any] = Cache(1, node_capacity="64MiB", gossip_interval=None, compression=None)


class Bytes:
    """A value whose pickle is known: these bytes, whatever they are, and these buffers beside them."""

    def __init__(self, pickled: bytes, buffers: tuple[bytes, ...] = ()) -> None:
        self.pickled = pickled
        self.buffers = buffers


class Pickler:
    """`pickle.Pickler`, which for `Bytes` writes what it is given."""

    def __init__(self, file: Any, *arguments: Any) -> None:
        self._file = file
        self._take_buffer = arguments[-1] if arguments else None
        pickler = CPYTHONS_PICKLER(file, *arguments)
        self._dump = pickler.dump
        self.clear_memo = pickler.clear_memo

    def dump(self, value: object) -> None:
        if type(value) is Bytes:
            self._file.write(bytes(value.pickled))
            for buffer in value.buffers:
                self._take_buffer(pickle.PickleBuffer(buffer))
        else:
            self._dump(value)


pickle.Pickler = Pickler  # type: ignore[assignment, misc]


def get_of(cache: Cache, pickled: bytes, buffers: tuple[bytes, ...] = ()) -> Any:
    """What a get gives for these bytes."""
    assert cache.put("raw", Bytes(pickled, buffers))
    value, timestamp = cache.get("raw")
    assert timestamp >= 0
    return value


def is_same_write(one: Any, other: Any, put: Callable[..., object] = Cache.put) -> bool:
    """Whether two values have the same bytes. `put` writes the first of them.

    No call shows the bytes. But of two different values with one timestamp, one sorts first. If that is put last, it
    wins only by a count, which takes 8 bytes.
    """

    def bytes_after(*writes: tuple[Callable[..., object], Any]) -> int:
        timestamp = next(_timestamps)
        for write, value in writes:
            write(_compared, "key", value, timestamp)
        return _compared.stats().nodes[0].bytes_by_kind["values"]

    first, second = (put, one), (Cache.put, other)
    return bytes_after(first, second) == bytes_after(second) and bytes_after(second, first) == bytes_after(first)
