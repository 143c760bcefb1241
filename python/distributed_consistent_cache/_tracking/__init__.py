"""Applies the rules of `_transactions/` to a `Cache`.

tracked.py    the methods that a tracked cache overrides
ending.py     applies a transaction's changes when it ends
locations.py  extends tracking to the other backends on the same entries
"""
