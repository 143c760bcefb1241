"""The drivers, which let one coroutine serve both threads and tasks (driver.py), and their queues (queues.py).

This file imports nothing, so that `async_driver`, and with it asyncio, is loaded only when a task needs it.
"""
