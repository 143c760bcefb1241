"""Turns the saved output of the benchmarks into the tables and charts of the manual. Used by `publish.py`."""
