"""Methods built on `get` and `put` raise accurate, short errors, and swallow none."""

from decimal import Decimal
from typing import Any

import pytest

from support.fixture_types import MakeCache

TO_RAISE: list[type[BaseException]] = []


def interrupted() -> None:
    if TO_RAISE:
        raise TO_RAISE.pop()


class Interrupted:
    def __reduce__(self) -> Any:
        return interrupted, ()


@pytest.mark.parametrize("argument", ["text", 1])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_interrupt_during_a_memoized_hit_propagates(argument: Any, kind: Any, make_cache: MakeCache) -> None:
    memoized = make_cache().memoize(ttl=60)(lambda _: Interrupted())
    memoized(argument)
    memoized(argument)
    TO_RAISE[:] = [kind]
    with pytest.raises(kind):
        memoized(argument)


def test_concurrent_item_assignments_do_not_raise(make_cache: MakeCache) -> None:
    cache = make_cache()
    for entries in cache.mapping(), cache.namespace("users").mapping():

        class Overtaken:
            def __reduce__(self, entries: Any = entries) -> Any:
                entries["key"] = "second"
                return str, ("first",)

        entries["key"] = Overtaken()
        assert entries["key"] in ("first", "second")


@pytest.mark.parametrize("item", ["ab", {"a": 1}, (), 5])
def test_a_namespace_refuses_the_items_that_a_cache_refuses(item: Any, make_cache: MakeCache) -> None:
    users = make_cache().namespace("users")
    with pytest.raises(TypeError, match="an item must be"):
        users.put_many([("first", 1), item])
    assert list(users) == ["first"]


def test_add_and_incr_report_a_tombstone_with_the_highest_timestamp(make_cache: MakeCache) -> None:
    cache = make_cache()
    cache.remove("key", 2**63 - 1)

    assert not cache.add("key", 1)
    assert not cache.set("key", 1)


@pytest.mark.parametrize("name", ["jitter", "refresh_ahead"])
def test_fraction_of_the_ttl_accepts_any_numeric_type(name: str, make_cache: MakeCache) -> None:
    cache, how = make_cache(), dict[str, Any]({name: Decimal("0.5")})
    assert [cache.get_or_compute("key", factory, ttl=600, **how) for factory in (int, str)] == [0, 0]


@pytest.mark.parametrize("name", ["tags", "on_error", "jitter"])
@pytest.mark.parametrize("long", ["x" * 100_000, [1] * 100_000], ids=["text", "list"])
def test_long_argument_is_truncated_in_the_message(name: str, long: Any, make_cache: MakeCache) -> None:
    with pytest.raises((TypeError, ValueError), match=f"^{name} is .{{10,200}}$"):
        make_cache().get_or_compute("key", int, ttl=60, **{name: long})
