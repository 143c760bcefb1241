"""Rows for the values that applications store, on one node, beside cachebox with pickle.

A seed chooses the fields, lengths and words of the values, so that no build is tuned to them.
"""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import importlib
import json
import pickle
import random
import statistics
import string
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache

from .rows import THIS, Experiment, Result, Row, Rows, Sides, Target, Turn, figure, timed
from .setup import Setup
from .sweep import CACHEBOX
from .values import PROTOCOL, names

NAME: Final = "typical values"
MEAN: Final = "geometric mean of the ratios"
CALLS: Final = ("get", "put")
KEYS: Final = 10_000
# The keys share this many values, and a turn uses this many of the keys.
DISTINCT_VALUES: Final = 100
KEYS_PER_TURN: Final = 500

OURS: Final = {"get": "store.get(key)", "put": "store.put(key, value)"}
PEER: Final = {"get": "loads(store[key])", "put": f"store[key] = dumps(value, {PROTOCOL})"}


class Status(enum.Enum):
    """The state of an `Order`."""

    OPEN = "open"
    PAID = "paid"
    SHIPPED = "shipped"


@dataclasses.dataclass
class Order:
    """A row as an application holds it."""

    id: int
    customer: str
    total: decimal.Decimal
    created: datetime.datetime
    status: Status


class Values:
    """Makes values. Those of one kind have the same fields."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._words = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(2, 10))) for _ in range(1000)]
        self._few_fields = self._fields(rng.randint(4, 7))
        self._many_fields = self._fields(rng.randint(8, 14))

    def _fields(self, count: int) -> dict[str, Callable[[], object]]:
        texts = [partial(self._text, 1), partial(self._text, 4)]
        makers: list[Callable[[], object]] = [self.number, self._rng.random, *texts, lambda: None]
        return {name: self._rng.choice(makers) for name in self._rng.sample(self._words, count)}

    def _text(self, words: int) -> str:
        return " ".join(self._rng.choices(self._words, k=words))

    def _moment(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._rng.randrange(2 * 10**9), datetime.UTC)

    def _price(self) -> decimal.Decimal:
        return decimal.Decimal(self._rng.randrange(10**6)) / 100

    def number(self) -> int:
        """Return a counter or an id."""
        return self._rng.randrange(10**9)

    def record(self) -> dict[str, object]:
        """Return a dict of a few plain fields."""
        return {name: make() for name, make in self._few_fields.items()}

    def row(self) -> dict[str, object]:
        """Return a record with the types of a database driver."""
        return self.record() | {
            "id": uuid.UUID(int=self._rng.getrandbits(128)),
            "at": self._moment(),
            "price": self._price(),
        }

    def response(self) -> object:
        """Return the parsed response of an API, of about 2 kB."""
        items = [
            {name: make() for name, make in self._many_fields.items()} | {"owner": self.record()} for _ in range(5)
        ]
        return json.loads(json.dumps({"items": items, "next": self._text(1)}))

    def orders(self) -> list[Order]:
        """Return ten dataclasses."""
        statuses = self._rng.choices(list(Status), k=10)
        return [Order(self.number(), self._text(2), self._price(), self._moment(), status) for status in statuses]

    def tuples(self) -> object:
        """Return the rows of a query, and a set of ids."""
        return [(self.number(), self._text(1), self._rng.random()) for _ in range(10)], {
            self.number() for _ in range(10)
        }

    def page(self) -> str:
        """Return 5 kB of markup."""
        return "".join(f"<p>{self._text(30)}</p>\n" for _ in range(60))[:5000]


KINDS: Final[dict[str, Callable[[Values], object]]] = {
    "int": Values.number,
    "small dict": Values.record,
    "dict with a UUID, a date and a decimal": Values.row,
    "2 kB of parsed JSON": Values.response,
    "ten dataclasses with an enum": Values.orders,
    "tuples and a set": Values.tuples,
    "5 kB of text": Values.page,
}


def rows(setup: Setup) -> Rows:
    """Return a row for each call, with a line for each kind of value and one for their mean."""
    if setup.installed(CACHEBOX):
        for call in CALLS:
            yield Experiment(f"{NAME}, `{call}`", partial(_compare, setup, call))


def _compare(setup: Setup, call: str) -> Iterator[Result]:
    ratios = []
    for kind, make in KINDS.items():
        sides = partial(_sides, setup, call, partial(make, Values(setup.seed)))
        (result,) = Row(kind, sides).measure(setup.scale)
        ratios.append(result.this / result.others[CACHEBOX])
        yield result
    yield figure(MEAN, statistics.geometric_mean(ratios), Target(0.8) if call == "get" else None)


@contextlib.contextmanager
def _sides(setup: Setup, call: str, make: Callable[[], object]) -> Iterator[Sides]:
    values = [make() for _ in range(DISTINCT_VALUES)]
    count = max(KEYS_PER_TURN, setup.scaled(KEYS))

    def pairs() -> list[tuple[str, object]]:
        return [(key, values[index % DISTINCT_VALUES]) for index, key in enumerate(names(count))]

    def turn(store: Any, statements: dict[str, str]) -> Turn:
        scope = {"store": store, "loads": pickle.loads, "dumps": pickle.dumps}
        exec(f"for key, value in pairs:\n {statements['put']}", scope | {"pairs": pairs()})
        return timed(
            f"for key, value in next(turns):\n {statements[call]}",
            setup="turns = iter([sample() for _ in range(calls)])",
            per=KEYS_PER_TURN,
            sample=partial(random.sample, pairs(), KEYS_PER_TURN),
            **scope,
        )

    with Cache(1, node_capacity="128MiB") as cache:
        yield {THIS: turn(cache, OURS), CACHEBOX: turn(importlib.import_module(CACHEBOX).LRUCache(count), PEER)}
        assert all(cache.get_value(key) == value for key, value in pairs())
