"""The parts of `AsyncCache`.

Its state is in `base`, and its methods are in `bulk`, `computed`, `admin` and `aio.py`. It waits for servers on the
event loop or in threads: see `_drivers/loop_driver.py`.
"""
