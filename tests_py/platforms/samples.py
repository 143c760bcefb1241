"""What two platforms exchange. It is not a script, because the keys of a script's functions contain its path."""

import dataclasses
import datetime
import decimal
import enum
import fractions
import pathlib
import uuid

from distributed_consistent_cache import Cache


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: float


class Colour(enum.Enum):
    RED = 1


ARGUMENTS = [
    None, True, 0, -1, 2**31, -(2**31) - 1, 2**32, 2**63, -(2**63), 2**64, 10**40, 1.5, -0.0, 1e308, 5e-324,
    float("inf"), 3j,
    "", "a\r\nb", "\xe9\0\U0001f600", "\ud800", "x" * 70_000, b"\x80\xff", (1, "a"), [1, [2]], {"b": 1, "a": 2},
    {"one", "two", "three"}, frozenset({1, 2**40}), range(5), Point(1, 2.5), Colour.RED, uuid.UUID(int=7),
    datetime.date(1960, 1, 2), datetime.datetime(2040, 1, 2, tzinfo=datetime.UTC), datetime.timedelta(1),
    decimal.Decimal("1.10"), fractions.Fraction(1, 3), pathlib.PurePosixPath("a/b"), int,
]  # fmt: skip
LARGE_VALUES = [bytes(range(256)) * 4096, [{"id": number, "name": f"row {number}"} for number in range(2000)]]
VALUES = {f"value {number} \N{SNOWMAN}": value for number, value in enumerate(ARGUMENTS + LARGE_VALUES)}
COMPRESSIONS = (None, "lz4", "zstd")
SIGNING_KEY = "a key for this exchange"

computed = []


def echo(argument):
    computed.append(argument)
    return argument


def missed_calls(cache):
    computed.clear()
    memoized = cache.memoize(ttl=3600)(echo)
    assert [memoized(argument) for argument in ARGUMENTS] == ARGUMENTS
    return computed


def placement(cache):
    return [cache.owners(f"key {number}") for number in range(1000)]


def fill(cache):
    cache.put_many(VALUES, 7)
    cache.incr("counter", 2**40)
    cache.set("placement", placement(cache))
    assert missed_calls(cache) == ARGUMENTS


def check(cache):
    for key, value in VALUES.items():
        assert cache.get(key) == (value, 7), ascii(key)
    assert cache.incr("counter") == 2**40 + 1
    assert cache.get_value("placement") == placement(cache)
    assert not missed_calls(cache), f"these calls have other keys: {computed!a:.500}"


def caches_on_servers(urls):
    for compression in COMPRESSIONS:
        for servers in (urls[:1], urls):
            options = {"prefix": f"{len(servers)}:{compression}:", "compression": compression}
            with Cache.connect(servers, timeout=20, signing_key=SIGNING_KEY, **options) as cache:
                yield cache


def write(folder, *urls):
    for cache in caches_on_servers(urls):
        fill(cache)

    for compression in COMPRESSIONS:
        with Cache(5, 3, "16MiB", signing_key=SIGNING_KEY, compression=compression) as cache:
            fill(cache)
            cache.save(f"{folder}/{compression}.snapshot")


def read(folder, *urls):
    for cache in caches_on_servers(urls):
        check(cache)

    for compression in COMPRESSIONS:
        with Cache.load(f"{folder}/{compression}.snapshot", signing_key=SIGNING_KEY) as cache:
            check(cache)
