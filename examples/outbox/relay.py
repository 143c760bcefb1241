"""Clears the cache tags that the triggers of outbox.sql record. Several may run, and be killed at any time.

DATABASE_URL=postgresql:///shop REDIS_URL=redis://localhost:6379 CACHE_KEY=... python relay.py
"""

import logging
import os
import time
from typing import Any

import psycopg

from distributed_consistent_cache import Cache, CacheError

# Reading by `id > last` instead would skip a transaction that commits late.
TAKE_TAGS = """
    DELETE FROM cache_outbox
    WHERE id IN (SELECT id FROM cache_outbox ORDER BY id LIMIT 1000 FOR UPDATE SKIP LOCKED)
    RETURNING tag
"""
IDLE_SECONDS = 0.1
RETRY_SECONDS = 1.0


def relay(connection: psycopg.Connection[Any], cache: Cache[Any]) -> int:
    """Clear one batch of tags, and return its size. The rows stay in the outbox unless the cache has confirmed."""
    with connection.transaction():
        tags = [tag for (tag,) in connection.execute(TAKE_TAGS)]
        cache.clear_tags(tags)
    return len(tags)


def main() -> None:
    """Relay until the process is stopped, through outages of the database and of the cache."""
    # The prefix and the signing key must be the application's.
    options = {"signing_key": os.environ["CACHE_KEY"], "near": None, "connect_timeout": None}
    cache = Cache.from_url(os.environ["REDIS_URL"], **options)
    while True:
        try:
            with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True, connect_timeout=5) as connection:
                while True:
                    if not relay(connection, cache):
                        time.sleep(IDLE_SECONDS)
        except (psycopg.OperationalError, CacheError) as error:
            logging.getLogger("relay").warning("the tags stay in the outbox, and are tried again: %s", error)
            time.sleep(RETRY_SECONDS)


if __name__ == "__main__":
    main()
