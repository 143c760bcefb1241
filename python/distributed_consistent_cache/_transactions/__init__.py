"""Transaction-safe caching, without anything of a database framework.

  state.py       the open transactions of a thread or task, and what a computation has read from them
  changes.py     the invalidations and deferred puts of a transaction, and their replay at its end
  view.py        the cache as the caller's transactions see it
  tracked.py     the methods that a tracked cache overrides
  statements.py  tells from SQL whether a transaction has written

`contrib.django` and `contrib.sqlalchemy` report begins, statements and ends. This file imports nothing.
"""
