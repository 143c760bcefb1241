"""A pre-forking application with four workers and one planted problem: `application.py URL PROBLEM`.

The workers print a line when they have served their requests, and end when the standard input is closed.
"""

import os
import random
import sqlite3
import sys
import time

from distributed_consistent_cache import Cache

url, problem = sys.argv[1:]
cache = Cache.connect(url, prefix="shop:", timeout=20, report_interval=0.2)


@cache.memoize(ttl=3600)
def settings(name):
    return name.upper()


@cache.memoize(ttl=3600)
def product(number):
    return os.urandom(40_000)


@cache.memoize(ttl=3600)
def offers(number, now):
    return [number] * 10


@cache.memoize(ttl=0.05)
def stock(number):
    return number


@cache.memoize(ttl=3600, verify=0.2)
def price(number):
    with sqlite3.connect("shop.db", timeout=60) as database:
        return database.execute("SELECT price FROM prices WHERE id = ?", (number,)).fetchone()[0]


class Repository:
    @cache.memoize(ttl=3600)
    def user(self, number):
        return number


@cache.memoize(ttl=3600)
def handler(number):
    return lambda: number


def new_instances(_):
    for number in range(100):
        Repository().user(number % 10)


def unpicklable_result(_):
    for number in range(100):
        handler(number % 10)


def too_little_memory(_):
    for _ in range(400):
        product(random.randrange(300))
        time.sleep(0.002)


def time_in_key(_):
    for number in range(100):
        offers(number % 10, time.time())


def short_ttl(worker):
    # No worker reads a key twice, so only the traces of all workers together show the cause.
    for turn in range(4):
        for number in range(10):
            stock((worker + turn) % 4 * 10 + number)
        time.sleep(0.4)


def missing_invalidation(worker):
    price(worker)
    with sqlite3.connect("shop.db", timeout=60) as database:
        database.execute("UPDATE prices SET price = price + 1 WHERE id = ?", (worker,))
    for _ in range(100):
        price(worker)


def healthy(_):
    for number in range(500):
        offers(number % 20, 0)


def serve(worker):
    for number in range(200):
        settings(f"name{number % 5}")
    globals()[problem](worker)
    os.write(1, b"served\n")
    sys.stdin.read()


with sqlite3.connect("shop.db") as setup:
    setup.execute("CREATE TABLE prices (id, price)")
    setup.executemany("INSERT INTO prices VALUES (?, 10)", [(number,) for number in range(4)])
setup.close()
for index in range(4):
    if os.fork() == 0:
        serve(index)
        sys.exit()
for _ in range(4):
    os.wait()
