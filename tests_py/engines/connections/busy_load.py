"""A client that is too busy for its one core: `python busy_load.py STYLE SECONDS VALUE_BYTES NEAR URL`.

It has 1,000 threads, tasks or greenlets, and the default timeout. It prints a line when the load begins, and at the end
the outcomes of its calls as JSON.
"""

import asyncio
import collections
import json
import logging
import os
import random
import sys
import threading
import time
import uuid

from distributed_consistent_cache import AsyncCache, Cache, CacheError

STYLE, SECONDS, VALUE_BYTES, NEAR, URL = sys.argv[1:]
CALLERS = 1000
KEYS = [f"row:{number}" for number in range(200)]
VALUE = random.Random(0).randbytes(int(VALUE_BYTES))
OPTIONS = {"prefix": f"{uuid.uuid4().hex}:", "unsigned": True} | ({} if NEAR == "near" else {"near": None})
# A task or a greenlet blocks its loop this long, once in this many calls.
BLOCK_SECONDS = 0.4
BLOCK_EVERY = 2000

outcomes = []


class Warnings(logging.Handler):
    def emit(self, record):
        if record.name.endswith("link"):
            outcomes.append(record.getMessage())


def begin():
    """Return the time at which the load ends."""
    print("begins", flush=True)
    return time.monotonic() + float(SECONDS)


def calls(number, end):
    """Yield each key to read, and whether to write it first."""
    rng = random.Random(number)
    while True:
        if STYLE != "threads" and rng.randrange(BLOCK_EVERY) == 0:
            time.sleep(BLOCK_SECONDS)
        yield rng.choice(KEYS), rng.random() < 0.2
        if time.monotonic() > end:
            return


def work(cache, number, end):
    for key, writes in calls(number, end):
        try:
            if writes:
                cache.put(key, VALUE)
            outcomes.append("hit" if cache.get(key)[0] == VALUE else "miss")
        except CacheError as error:
            outcomes.append(str(error))


async def work_in_task(cache, number, end):
    for key, writes in calls(number, end):
        try:
            if writes:
                await cache.put(key, VALUE)
            outcomes.append("hit" if (await cache.get(key))[0] == VALUE else "miss")
        except CacheError as error:
            outcomes.append(str(error))


def run_threads(cache):
    start = threading.Event()

    def run(number):
        start.wait()
        work(cache, number, end)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(CALLERS)]
    for thread in threads:
        thread.start()

    end = begin()
    start.set()
    for thread in threads:
        thread.join()


def run_tasks(cache):
    async def run():
        end = begin()
        await asyncio.gather(*(work_in_task(awaited, number, end) for number in range(CALLERS)))

    awaited = AsyncCache(cache)
    asyncio.run(run())


def run_greenlets(cache):
    import gevent

    end = begin()
    gevent.joinall([gevent.spawn(work, cache, number, end) for number in range(CALLERS)], raise_error=True)


def main():
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    logging.getLogger("distributed_consistent_cache").addHandler(Warnings(logging.WARNING))

    with Cache.from_url(URL, **OPTIONS) as cache:
        cache.put_many(dict.fromkeys(KEYS, VALUE))
        {"threads": run_threads, "tasks": run_tasks, "greenlets": run_greenlets}[STYLE](cache)
        print(json.dumps(collections.Counter(outcomes)))


if __name__ == "__main__":
    main()
