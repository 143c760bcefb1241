"""Operations that are built from several cache calls: `get_or_compute`, `memoize` and compare-and-swap loops.

Each is written once, for threads and for asyncio tasks: see `driver.py`. This file imports nothing, so that
`async_driver`, and with it asyncio, is loaded only when an `AsyncCache` is created.
"""
