"""One cache for all processes of a celery worker, and for the program that sends its tasks.

    pip install celery 'distributed-consistent-cache[local]'
    celery -A celery_tasks worker --concurrency 4 &
    python celery_tasks.py

The tasks wait in files of a folder beside them, so that nothing else has to run; any other broker will do.
"""

import os
import time
from pathlib import Path

from celery import Celery

from distributed_consistent_cache import Cache

folder = Path("celery-example")
for name in ("tasks", "control"):
    (folder / name).mkdir(parents=True, exist_ok=True)

app = Celery("celery_tasks", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": str(folder / "tasks"),
    "data_folder_out": str(folder / "tasks"),
    "control_folder": str(folder / "control"),
}

cache = Cache.local("celery-example", memory="64MiB")


@app.task
def square(number: int) -> None:
    """A slow task, which leaves its result in the cache."""
    time.sleep(0.1)
    cache.put(f"square:{number}", {"is": number * number, "made_by": os.getpid()}, ttl=300)


if __name__ == "__main__":
    for number in range(10):
        square.delay(number)
    while len(found := cache.get_many(f"square:{number}" for number in range(10))) < 10:
        time.sleep(0.05)
    for key, (result, _) in sorted(found.items()):
        print(key, result)
