"""The drivers, which let one coroutine serve both threads and asyncio tasks: see `driver.py`.

This file imports nothing, so that `async_driver`, and with it asyncio, is loaded only when an `AsyncCache` is created.
"""
