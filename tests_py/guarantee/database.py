"""A stand-in database in a memory-mapped file: versioned rows, and the time of each completed invalidation.

All times are `time.monotonic()`, which the processes of a host share. Each row has one writer, and each cell is one
aligned 8-byte store, so there are no locks.
"""

import mmap
import time
from typing import NamedTuple

KINDS = ("remove", "put", "invalidate", "invalidate_all", "clear_tag", "namespace_remove", "namespace_clear")
ROWS = range(16 * len(KINDS))
# Enough for several hours.
VERSIONS_MAX = 8192

# The cells of a row: these two, then one pair for each version.
_VERSION, _SELECTED_AT, _HEADER = range(3)
_ROW_CELLS = _HEADER + 2 * VERSIONS_MAX


def kind_of(row):
    """How the row's writer invalidates it."""
    return KINDS[row % len(KINDS)]


def is_slow(row):
    """Whether the row's computation takes seconds."""
    return row >= len(ROWS) // 2


class Invalidation(NamedTuple):
    returned_at: float
    raised: bool


class Database:
    def __init__(self, path):
        """Opens the file, or creates it with every row at version 0."""
        with path.open("a+b") as file:
            file.truncate(8 * _ROW_CELLS * len(ROWS))
            cells = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
        self._rows = [cells[row * _ROW_CELLS : (row + 1) * _ROW_CELLS] for row in ROWS]

    def select(self, row):
        """Returns the row's version."""
        version = int(self._rows[row][_VERSION])
        self._rows[row][_SELECTED_AT] = time.monotonic()
        return version

    def selected_at(self, row):
        return self._rows[row][_SELECTED_AT]

    def update(self, row):
        """Changes the row, and returns its new version."""
        self._rows[row][_VERSION] += 1
        return int(self._rows[row][_VERSION])

    def record(self, row, version, invalidation):
        """Records the invalidation that followed the update to this version."""
        cell = _HEADER + 2 * version
        self._rows[row][cell], self._rows[row][cell + 1] = map(float, invalidation)

    def invalidations(self, row):
        """The row's completed invalidations. The one at index `n` made version `n` old."""
        cells = self._rows[row][_HEADER + 2 : _HEADER + 2 * (int(self._rows[row][_VERSION]) + 1)]
        return [Invalidation(at, bool(raised)) for at, raised in zip(cells[::2], cells[1::2], strict=True) if at]
