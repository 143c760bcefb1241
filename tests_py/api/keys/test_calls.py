"""A memoized function never gives the result of another call, and takes the arguments that programs have."""

import asyncio
import datetime
import subprocess
import sys
from collections import OrderedDict, defaultdict, deque, namedtuple
from dataclasses import InitVar, dataclass
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache


@pytest.fixture
def memoize() -> Any:
    return Cache(nodes=1).memoize(ttl=60)


@dataclass
class Client:
    token: InitVar[str]

    def __post_init__(self, token: str) -> None:
        self.name = token

    def who(self) -> str:
        return self.name


class Zone(datetime.tzinfo):
    def __init__(self, hours: int) -> None:
        self.hours = hours

    def utcoffset(self, _: object) -> datetime.timedelta:
        return datetime.timedelta(hours=self.hours)


def test_bound_methods_of_two_objects_have_different_keys(memoize: Any) -> None:
    assert [memoize(Client(name).who)() for name in ("Ada", "Bob")] == ["Ada", "Bob"]


def test_dataclass_with_state_beyond_its_fields_has_its_own_results(memoize: Any) -> None:
    who = memoize(Client.who)
    assert [who(Client("Ada")), who(Client("Bob"))] == ["Ada", "Bob"]


@pytest.mark.parametrize(
    "make",
    [
        lambda number: namedtuple("Row", f"column_{number}")(1),  # noqa: PYI024 - as drivers of databases make them
        lambda number: OrderedDict({number: 0, 1 - number: 0}),
        lambda number: defaultdict(int, a=number),
        lambda number: deque([number]),
        lambda number: bytearray([number]),
        lambda number: datetime.datetime(2026, 1, 1, tzinfo=Zone(number)),
    ],
    ids=["named tuple", "ordered dict", "default dict", "deque", "bytearray", "own time zone"],
)
def test_arguments_are_keyed_by_content(memoize: Any, make: Any) -> None:
    one, same, other = map(memoize(lambda value: value).key_for, [make(0), make(0), make(1)])
    assert one == same != other


def test_any_default_value_and_recursive_helpers_are_accepted(memoize: Any) -> None:
    missing = object()

    def down(number: int) -> int:
        return number and down(number - 1)

    @memoize
    def call(number: int, other: object = missing) -> int:
        return down(number)

    assert [call(3), call(3, missing), call.cache_info()] == [0, 0, (1, 1)]
    with pytest.raises(TypeError, match="cannot build a cache key"):
        call(3, object())


def test_async_namespace_can_memoize() -> None:
    space, numbers = AsyncCache(Cache(nodes=1)).namespace("outer").namespace("inner"), iter(range(9))

    @space.memoize(ttl=60)
    async def count() -> int:
        return next(numbers)

    async def main() -> list[Any]:
        return [await count(), await count(), await space.clear(), await count()]

    assert asyncio.run(main()) == [0, 0, None, 1]


CHILDREN = """
import multiprocessing
from distributed_consistent_cache import Cache

class Shop:
    @Cache(nodes=1).memoize(ttl=60)
    def price(self):
        pass

shop = Shop()

def keys():
    return Shop.price.key_for(Shop), shop.price.key_for()

if __name__ == "__main__":
    own = keys()
    for way in ("spawn", "fork"):
        with multiprocessing.get_context(way).Pool(1) as pool:
            print([one == other for one, other in zip(own, pool.apply(keys))])
"""


def test_forked_children_share_keys_except_identity_based_ones(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(CHILDREN)
    said = subprocess.check_output([sys.executable, tmp_path / "shop.py"], text=True, timeout=60)
    assert said == "[True, False]\n" * 2
