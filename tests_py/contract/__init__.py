"""The guarantees of every cache. Each test runs on each engine of `support/engines.py`."""
