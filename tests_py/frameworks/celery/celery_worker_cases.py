"""What a real worker is given to do, beside the tasks of `examples/celery`."""

import os
import time
from typing import Any

from tasks import app, total, words

if urls := os.environ.get("URLS"):
    app.conf.result_backend = f"dccache+{urls}"

__all__ = ["app", "fail", "flat", "forget_count", "retried", "slow", "total", "twice", "words"]


@app.task(bind=True, max_retries=3)
def retried(self: Any, number: int) -> int:
    """It works at the third time."""
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return number


@app.task(bind=True)
def twice(self: Any, number: int) -> int:
    """Sends its own message once more, as a broker does after a lost acknowledgement."""
    if self.backend._shared.cache().add(f"sent:{self.request.id}", ""):
        self.signature_from_request().apply_async()
    return number


@app.task
def slow(number: int) -> int:
    time.sleep(0.05)
    return number


@app.task
def flat(results: list[Any]) -> list[Any]:
    """The results of groups in groups, one after the other."""
    return [one for result in results for one in (result if isinstance(result, list) else [result])]


@app.task
def fail() -> None:
    raise LookupError("nothing there")


@app.task(bind=True)
def forget_count(self: Any) -> None:
    """Has the cache lose how many tasks of its chord are done."""
    self.backend.delete(self.backend.get_key_for_chord(self.request.group))
