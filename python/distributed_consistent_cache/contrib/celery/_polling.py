"""When `celery.py` polls for results.

Each pause is a tenth of the time waited so far. So a result is noticed at most 10 % later than with a push, and the
number of extra polls grows only with the logarithm of the wait: about 70 until the pause is half a second.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final

from ..._runtime import green

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sized

_PAUSE_SHARE: Final = 0.1
_PAUSE_MIN_SECONDS: Final = 0.001
# The least pause for each pending task. It is several times the server's cost of reading one key, so that polling a
# large group does not keep the server busy.
_PAUSE_PER_TASK_SECONDS: Final = 50e-6
# Celery's default.
_INTERVAL_SECONDS: Final = 0.5


def polls(
    pending: Sized,
    timeout: float | None,
    interval: float | None,
    on_interval: Callable[[], object] | None,
    pause_max: float,
) -> Iterator[None]:
    """Yield whenever a poll is due: at once, after each pause, and a last time at the timeout.

    pending: the unfinished tasks, which the caller updates. interval, pause_max: limits of a pause, in seconds.
    on_interval: called after the first poll, and then once per interval.
    """
    timeout = math.inf if timeout is None else timeout
    interval = _INTERVAL_SECONDS if interval is None else interval
    began = time.monotonic()
    slept = 0.0
    next_interval = 0.0

    while True:
        # Count at least the time slept, so that the wait also ends if a test has frozen the clock.
        waited = max(time.monotonic() - began, slept)
        yield

        if on_interval is not None and waited >= next_interval:
            next_interval = waited + interval
            on_interval()
        if waited >= timeout:
            return

        pause = max(min(waited * _PAUSE_SHARE, pause_max), _PAUSE_MIN_SECONDS, len(pending) * _PAUSE_PER_TASK_SECONDS)
        pause = min(pause, interval, timeout - waited)
        green.sleep(pause)
        slept = waited + pause
