"""The types of values. This file runs, and mypy checks it: each `type: ignore` marks a real error."""

from typing import Any, assert_type

from distributed_consistent_cache import Cache, SerializationError
from support.fixture_types import MakeCache

Report = dict[str, int]


def test_untyped_cache_returns_any(make_cache: MakeCache) -> None:
    cache = make_cache()
    cache.put("key", {"rows": 1}, 1)
    value, timestamp = cache.get("key")
    assert_type(value, Any)
    assert (value["rows"], timestamp) == (1, 1)
    assert_type(cache.get("none", 0), tuple[Any, int])


def test_typed_cache_accepts_and_returns_its_value_type(make_cache: MakeCache) -> None:
    cache: Cache[Report] = make_cache()
    cache.put("key", {"rows": 1}, 1)
    cache.put_many({"other": {"rows": 2}}, 1)
    cache.put("key", "no report", 0)  # type: ignore[arg-type]
    value, _ = cache.get("key")
    # After a hit it is a report, without a look whether it is None; what no report has is an error.
    assert value["rows"] == 1
    assert not hasattr(value, "rows")
    assert_type(value, Report | Any)
    assert_type(cache.get("none", {}), tuple[Report, int])
    assert_type(cache.get("none", 0), tuple[Report | int, int])


def test_bulk_calls_have_the_value_type_of_their_cache(make_cache: MakeCache) -> None:
    cache: Cache[Report] = make_cache()
    cache.put("key", {"rows": 1}, 1)
    assert_type(cache.get_many(["key"]), dict[str, tuple[Report, int]])
    assert_type(cache.get_many(["key"], on_error="return"), dict[str, tuple[Report | SerializationError, int]])
