"""The guarantees of every cache. Each test runs on each engine of `conftest.py`."""
