"""Progress output of a command: a bar on a terminal; elsewhere, one line at the start and one at the end.

    parsing [###########................]   704 of 1,790

Invariant: it fits 80 columns, and writes control characters only to a terminal.
"""

import os
import shutil
import sys
import time
from types import TracebackType
from typing import Final, Self, TextIO

from .._base.text import duration

COLUMNS_MAX: Final = 80
# Ten redraws per second look smooth and have no measurable cost.
REDRAW_INTERVAL_SECONDS: Final = 0.1


class Progress:
    """Counts the steps of one job: `with Progress("parsing", total=1790) as progress: progress.step()`."""

    def __init__(self, label: str, total: int, stream: TextIO | None = None) -> None:
        self.label = label
        self.total = total
        self.done = 0
        self.note = ""  # appended to the final line
        self.stream = stream or sys.stdout
        self.on_terminal = self.stream.isatty() and os.environ.get("TERM") != "dumb"
        self._started = self._drawn_at = time.monotonic()

    @property
    def seconds(self) -> float:
        """The time elapsed so far."""
        return time.monotonic() - self._started

    def step(self, count: int = 1) -> None:
        """Record that `count` more steps are done."""
        self.done += count
        if self.on_terminal and time.monotonic() - self._drawn_at >= REDRAW_INTERVAL_SECONDS:
            self._draw()

    def __enter__(self) -> Self:
        self._started = time.monotonic()
        if self.on_terminal:
            self._draw()
        else:
            print(f"{self.label}: {self.total:,} to do", file=self.stream, flush=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        seconds = self.seconds
        if self.on_terminal:
            self.stream.write("\r\x1b[K")
        if error is None:
            note = f", {self.note}" if self.note else ""
            print(f"{self.label}: {self.done:,} done in {duration(seconds)}{note}", file=self.stream, flush=True)

    def _draw(self) -> None:
        self._drawn_at = time.monotonic()
        # Leave the last column empty: writing to it makes some terminals wrap.
        columns = min(COLUMNS_MAX, shutil.get_terminal_size().columns) - 1
        total = f"{self.total:,}"
        counts = f"{self.done:>{len(total)},} of {total}"
        width = columns - len(self.label) - len(counts) - 4
        filled = width * self.done // max(self.total, 1)
        line = f"{self.label} [{'#' * filled:.<{width}}] {counts}" if width > 0 else counts

        self.stream.write(f"\r{line[:columns]}\x1b[K")
        self.stream.flush()
