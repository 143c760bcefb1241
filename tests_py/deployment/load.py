"""Puts a deployment under load and records every call: 16 threads, 200 tasks, and a process that only reads.

Each of the three has a cache of its own, so each must find a new primary by itself.
"""

import asyncio
import contextlib
import itertools
import multiprocessing
import random
import threading
import time

from deployment.oracle import Call
from distributed_consistent_cache import AsyncCache, Cache, CacheError
from topologies import poll

THREADS, TASKS = 16, 200
CLIENTS = ("threads", "tasks", "reader")
PREFIX = "load:"
# Each thread and task writes two keys of its own.
WORKER_KEYS = [f"key-{number}" for number in range(2 * (THREADS + TASKS))]
# Only `Load.write_quiet_keys` writes these, so they stay in the near caches in between.
QUIET_KEYS = [f"quiet-{number}" for number in range(48)]
KEYS = WORKER_KEYS + QUIET_KEYS


class Recorder:
    """Records the calls of one client. A call is made inside a `with` block, which catches its `CacheError`."""

    def __init__(self, client):
        self.client, self.calls = client, []

    @contextlib.contextmanager
    def read(self, keys):
        began, found, error = time.monotonic(), {}, None
        try:
            yield found
        except CacheError as raised:
            error = repr(raised)
        ended = time.monotonic()
        for key in keys:
            value, _ = found.get(key, (None, -1))
            self.calls.append(Call(self.client, False, key, began, ended, value, error, keys))

    @contextlib.contextmanager
    def write(self, key, value):
        began, error = time.monotonic(), None
        try:
            yield
        except CacheError as raised:
            error = repr(raised)
        self.calls.append(Call(self.client, True, key, began, time.monotonic(), value, error))


def _keys_to_read():
    return tuple(random.sample(KEYS, random.choice((1, 1, 1, 5))))


def _read(cache, recorder):
    keys = _keys_to_read()
    with recorder.read(keys) as found:
        found.update(cache.get_many(keys) if keys[1:] else {keys[0]: cache.get(keys[0])})


def _run_reader(url, options, pause, pipe):
    """The read-only process. It answers each message with the calls since the last one."""
    recorder = Recorder("reader")
    with Cache.connect(url, **options) as cache:
        while True:
            _read(cache, recorder)
            if pipe.poll(pause):
                pipe.recv()
                pipe.send(recorder.calls)
                recorder.calls = []


class Load(contextlib.AbstractContextManager):
    """Runs inside a `with` block. rate: the calls a second that each client aims for. options: of `Cache.connect`."""

    def __init__(self, url, *, rate, **options):
        self.url, self.rate, self.options = url, rate, {"prefix": PREFIX, "decode": "plain", **options}
        self.recorders = {client: Recorder(client) for client in (*CLIENTS, "setup")}
        self._versions = itertools.count()
        self._is_over = threading.Event()
        # The clients whose writes are paused, and the keys that are being written.
        self._paused, self._writing = set(), set()
        self._crashes = []

    def connect(self, **options):
        return Cache.connect(self.url, **self.options | options)

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self._write_from_new_client(KEYS)
            self.caches = {client: stack.enter_context(self.connect()) for client in ("threads", "tasks")}
            self._start_reader(stack)
            own_keys = [WORKER_KEYS[index : index + 2] for index in range(0, len(WORKER_KEYS), 2)]
            for keys in own_keys[:THREADS]:
                self._start_thread(stack, self._run_thread, keys)
            self._start_thread(stack, lambda: asyncio.run(self._run_tasks(own_keys[THREADS:])))
            stack.callback(self._is_over.set)
            self.wait_for_calls(len(KEYS))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception):
        self._stack.close()
        if self._crashes:
            raise self._crashes[0]

    def _start_reader(self, stack):
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        reader = context.Process(target=_run_reader, args=(self.url, self.options, 1 / self.rate, theirs), daemon=True)
        with theirs:
            reader.start()
        stack.enter_context(self._pipe)
        stack.callback(reader.join)
        stack.callback(reader.kill)

    def _start_thread(self, stack, work, *args):
        def run():
            try:
                work(*args)
            except BaseException as error:  # noqa: BLE001 - `__exit__` raises it
                self._crashes.append(error)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        stack.callback(thread.join)

    def _fetch_reader_calls(self):
        self._pipe.send("calls")
        self.recorders["reader"].calls += self._pipe.recv()

    def calls(self):
        """All calls so far."""
        self._fetch_reader_calls()
        return [call for recorder in self.recorders.values() for call in recorder.calls.copy()]

    def wait_for_calls(self, count, condition=lambda _: True, what="more calls"):
        """Waits until each client has begun and ended `count` more calls that meet the condition."""
        since = time.monotonic()
        seen = {client: len(self.recorders[client].calls) for client in CLIENTS}
        missing = dict.fromkeys(CLIENTS, count)

        def has_enough():
            time.sleep(0.02)
            self._fetch_reader_calls()
            for client in CLIENTS:
                calls = self.recorders[client].calls[seen[client] :]
                seen[client] += len(calls)
                missing[client] -= sum(call.began >= since and condition(call) for call in calls)
            return max(missing.values()) <= 0

        poll(has_enough, what)

    def pause_writes(self):
        """Returns when no write is in flight. Reads go on."""
        self._paused = set(self.caches)
        poll(lambda: not self._writing, "the writes in flight")

    def resume_writes(self, *clients):
        self._paused -= set(clients or self.caches)

    def write_quiet_keys(self):
        self._write_from_new_client(QUIET_KEYS)

    def _write_from_new_client(self, keys):
        with self.connect(timeout=20, connect_timeout=60, near=None) as cache:
            for key in keys:
                value = (key, next(self._versions))
                with self.recorders["setup"].write(key, value):
                    cache.put(key, value)

    @contextlib.contextmanager
    def _next_write(self, client, own_keys):
        """Yields the key and the value to write, or None if the next call is a read."""
        key = random.choice(own_keys)
        # In this order, `pause_writes` either sees the write or prevents it.
        self._writing.add(key)
        if client in self._paused or random.random() > 0.3:
            self._writing.discard(key)
            yield None
            return
        value = (key, next(self._versions))
        with self.recorders[client].write(key, value):
            yield key, value
        self._writing.discard(key)

    def _run_thread(self, own_keys):
        cache = self.caches["threads"]
        while not self._is_over.wait(random.uniform(0, 2 * THREADS / self.rate)):
            with self._next_write("threads", own_keys) as write:
                if write:
                    cache.put(*write)
                else:
                    _read(cache, self.recorders["threads"])

    async def _run_tasks(self, own_keys):
        cache = AsyncCache(self.caches["tasks"])
        await asyncio.gather(*(self._run_task(cache, keys) for keys in own_keys))

    async def _run_task(self, cache, own_keys):
        while not self._is_over.is_set():
            with self._next_write("tasks", own_keys) as write:
                if write:
                    await cache.put(*write)
                else:
                    keys = _keys_to_read()
                    with self.recorders["tasks"].read(keys) as found:
                        found.update(await cache.get_many(keys) if keys[1:] else {keys[0]: await cache.get(keys[0])})
            await asyncio.sleep(random.uniform(0, 2 * TASKS / self.rate))
