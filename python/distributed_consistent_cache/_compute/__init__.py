"""Computing a result on a miss, for `get_or_compute` and `memoize`. Start with `get_or_compute.py`."""
