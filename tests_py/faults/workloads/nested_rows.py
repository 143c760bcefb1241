"""Nested results: each row is read through a section and a page, and only the row is invalidated."""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

from faults.workloads.rows import TTL_SECONDS, Rows, key_of

# The readers. Each calls mostly its own level, so a page is often made of results of two other processes.
LEVELS = ("rows", "sections", "pages")


class NestedRows(Rows):
    """The value of a section or a page is that of its row."""

    def calls_for(self, row: int) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
        read_row, invalidate = super().calls_for(row)
        read_section = partial(self.cache.get_or_compute, f"section:{key_of(row)}", read_row, ttl=TTL_SECONDS)

        def page(row):
            return read_section()

        async def page_async(row):
            return await read_section()

        function = page_async if self.is_async else page
        function.__name__ = function.__qualname__ = "page"
        read_page = partial(self.cache.memoize(ttl=TTL_SECONDS, ignore=["read_section"])(function), row)
        own = dict(zip(LEVELS, (read_row, read_section, read_page), strict=True)).get(self.name, read_row)
        reads = itertools.cycle([own, own, read_page])

        def read():
            return next(reads)()

        return read, invalidate
