"""Runs each race on PostgreSQL with random delays, and measures what tracking adds to a hit.

    PYTHONPATH=tests_py python -m frameworks.transactions --rounds 1000

Exits with 1 if a tracked cache keeps a wrong value, or an untracked one never does.
"""

import argparse
import contextlib
import itertools
import random
import sys
import time
import timeit

import django
from django.conf import settings
from sqlalchemy.orm import Session

from distributed_consistent_cache import Cache
from support import servers
from support.connecting import open_cache

from . import databases, postgres
from .races import INVALIDATIONS, RACES, memoized_read, read_from_old_snapshot

DELAY_SECONDS_MAX = 0.001


def is_wrong_after(race, db, cache):
    read, invalidate = memoized_read(cache, random.choice(INVALIDATIONS))
    others = []

    def delay():
        time.sleep(random.uniform(0, DELAY_SECONDS_MAX))

    def pause(other):
        others.append(db.thread.submit(lambda: (delay(), other())))
        delay()
        # Without this wait, a slow thread would nearly always come after the transaction.
        if random.random() < 0.5:
            others[-1].result()

    race(db, read, invalidate, pause)
    for other in others:
        other.result()
    return db.call(lambda current: read(current) != current.run(databases.READ))


def microseconds_per_hit(db, cache):
    hit = cache.memoize(ttl=600)(lambda number: number)
    hit(1)
    with db.transaction() as current:
        current.run(databases.READ)
        return min(timeit.repeat(lambda: hit(1), number=200, repeat=50)) / 200 * 1e6


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1000, help="of each race with a tracked cache")
    parser.add_argument("--untracked-rounds", type=int, default=50)
    parser.add_argument("--level", choices=databases.LEVELS, default="repeatable_read")
    parser.add_argument("--framework", choices=["django", "sqlalchemy"], help="default: both")
    arguments = parser.parse_args()
    level, has_failed, server = arguments.level, False, servers.Server()
    frameworks = [arguments.framework] if arguments.framework else ["django", "sqlalchemy"]
    with postgres.running() as port:
        databases.create_postgres(port)
        settings.configure(DATABASES={"default": {}, level: databases.django_settings(level, port)})
        django.setup()
        for framework, place, is_tracked in itertools.product(frameworks, ["process", "server"], [False, True]):
            db = databases.Django(level) if framework == "django" else databases.SQLAlchemy(level, port, Session)
            cache = Cache(nodes=1) if place == "process" else open_cache(server.url)
            with contextlib.closing(db), cache:
                if is_tracked:
                    db.track(cache)
                rounds = arguments.rounds if is_tracked else arguments.untracked_rounds
                wrong = {race: sum(is_wrong_after(race, db, cache) for _ in range(rounds)) for race in RACES}
                print(
                    f"{framework}, {place}, {'tracked' if is_tracked else 'untracked'}:",
                    f"{list(wrong.values())} wrong of {rounds} each; hit {microseconds_per_hit(db, cache):.2f} us",
                    flush=True,
                )
                possible = [race for race in RACES if db.has_snapshots or race is not read_from_old_snapshot]
                has_failed |= any(wrong.values()) if is_tracked else not all(wrong[race] for race in possible)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
