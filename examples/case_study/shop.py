"""The site of the case study: a Flask shop, and three ways to read its prices."""

import logging
import os
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

import redis
from flask import Flask

from distributed_consistent_cache import Cache, CacheError

QUERY_SECONDS = 0.02
TTL_SECONDS = 300
# For plain Redis. It is this cache's default on one server.
TIMEOUT_SECONDS = 0.25

# The server dies on purpose, so its warnings would only hide the results.
logging.getLogger("distributed_consistent_cache").setLevel(logging.CRITICAL)


class Database:
    """Prices in SQLite. A sleep stands for the rest of a page's queries."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.query_times: list[float] = []

    def create(self, products: int) -> None:
        self._execute("CREATE TABLE products (id INTEGER PRIMARY KEY, price INTEGER)")
        for product in range(products):
            self._execute("INSERT INTO products VALUES (?, 0)", product)

    def read(self, product: int) -> int:
        self.query_times.append(time.monotonic())
        [(price,)] = self._execute("SELECT price FROM products WHERE id = ?", product)
        time.sleep(QUERY_SECONDS)
        return price

    def write(self, product: int, price: int) -> None:
        self._execute("UPDATE products SET price = ? WHERE id = ?", price, product)

    def _execute(self, statement: str, *parameters: int) -> list[tuple[int]]:
        with closing(sqlite3.connect(self._path, timeout=60, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = OFF")
            return connection.execute(statement, parameters).fetchall()


class NoCache:
    """Every request reads the database."""

    def __init__(self, database: Database, urls: list[str]) -> None:
        self.price = database.read

    def invalidate(self, product: int) -> None:
        """There is nothing to invalidate."""

    def close(self) -> None:
        """There is nothing to close."""


class PlainRedis:
    """Cache-aside with redis-py. If the server fails, requests read the database without a retry."""

    def __init__(self, database: Database, urls: list[str]) -> None:
        self._database = database
        self._redis = redis.Redis.from_url(urls[0], socket_timeout=TIMEOUT_SECONDS)

    def price(self, product: int) -> int:
        with suppress(redis.RedisError):
            cached = self._redis.get(f"price:{product}")
            if cached is not None:
                return int(cached)

        price = self._database.read(product)
        with suppress(redis.RedisError):
            self._redis.set(f"price:{product}", price, ex=TTL_SECONDS)
        return price

    def invalidate(self, product: int) -> None:
        with suppress(redis.RedisError):
            self._redis.delete(f"price:{product}")

    def close(self) -> None:
        self._redis.close()


class ThisCache:
    """This library with its default options, on one server or on a fleet."""

    def __init__(self, database: Database, urls: list[str]) -> None:
        self._database = database
        self._cache = Cache.from_url(",".join(urls), signing_key=os.environ["CACHE_KEY"])

    def price(self, product: int) -> int:
        # The request sees every earlier invalidation. The backends for Flask and Django do this for you.
        with self._cache.fresh():
            return self._cache.get_or_compute(f"price:{product}", lambda: self._database.read(product), ttl=TTL_SECONDS)

    def invalidate(self, product: int) -> None:
        # A failed delete is retried in the background.
        with suppress(CacheError):
            self._cache.delete(f"price:{product}")

    def close(self) -> None:
        self._cache.close()


Prices = NoCache | PlainRedis | ThisCache


def create_app(database: Database, prices: Prices) -> Flask:
    app = Flask(__name__)

    @app.get("/products/<int:product>")
    def show(product: int) -> dict[str, int]:
        return {"price": prices.price(product)}

    @app.put("/products/<int:product>/price/<int:price>")
    def edit(product: int, price: int) -> dict[str, int]:
        database.write(product, price)
        prices.invalidate(product)
        return {"price": price}

    return app
