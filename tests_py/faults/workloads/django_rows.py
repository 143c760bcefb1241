"""Cache-aside through the Django backend, as sites write it: a read, and after a miss a `set` or an `add`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import django
from django.conf import settings

from distributed_consistent_cache.contrib.django import Cache
from faults.history import Log
from faults.workloads import run_blocking
from faults.workloads.rows import TTL_SECONDS, Rows


class DjangoRows(Rows):
    """The rows take turns in three ways to fill a key, and in four ways to delete it."""

    def connect(self, url: str, options: dict[str, Any]) -> None:
        self.log = Log(Path.cwd().parent, self.name)
        settings.configure(SECRET_KEY="s" * 50)
        django.setup()
        self._backend = Cache(url, {"TIMEOUT": TTL_SECONDS, "OPTIONS": options})
        self.sync_cache = self._backend.cache

    async def _call(self, method: str, *args: Any) -> Any:
        return await self.result(getattr(self._backend, "a" * self.is_async + method)(*args))

    async def _get_then_set(self, row: int, key: str) -> Any:
        fill = ("set", "add", "set_many")[row % 3]
        value = (await self._call("get_many", [key])).get(key) if fill == "set_many" else await self._call("get", key)
        if value is None:
            value = await self.compute(row)
            await (self._call(fill, {key: value}) if fill == "set_many" else self._call(fill, key, value))
        return value

    def calls_for(self, row: int) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
        backend, key = self._backend, f"row:{row}"
        deletes = (
            lambda _: backend.delete(key),
            lambda _: backend.delete_many([key, f"other:{row}"]),
            lambda value: backend.set(key, value, 0),
            lambda _: backend.touch(key, 0),
        )

        def read() -> Any:
            reading = self._get_then_set(row, key)
            return reading if self.is_async else run_blocking(reading)

        return read, deletes[row % len(deletes)]
