"""Exceptions of signal handlers, and values whose pickling waits for one."""

import signal
import time
from typing import Any


class TimeLimit(Exception):  # noqa: N818
    """As celery's SoftTimeLimitExceeded."""


class Quota(RuntimeError):  # noqa: N818
    """Of a kind that pickle raises, but nothing that pickle raises."""


KINDS: list[type[BaseException]] = [
    *(TimeLimit, Quota, RuntimeError, TimeoutError, OSError, AssertionError, MemoryError, StopIteration, SystemError),
    *(Exception, ZeroDivisionError, NameError, KeyboardInterrupt, SystemExit, GeneratorExit),
]


def spin() -> int:
    """Python code that goes on until a signal handler raises, which it will in a moment."""
    signal.setitimer(signal.ITIMER_REAL, 0.002)
    end = time.monotonic() + 30
    while time.monotonic() < end:
        # A signal that another thread was interrupted by is seen when the GIL is taken again.
        time.sleep(0.0005)
    return 5


class SlowToWrite:
    def __reduce__(self) -> Any:
        return int, (spin(),)


class SlowToRead:
    def __reduce__(self) -> Any:
        return spin, ()
