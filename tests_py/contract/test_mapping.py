"""`cache.mapping()` behaves like a dict, by CPython's own mapping tests."""

from typing import Any

import pytest

from distributed_consistent_cache import Cache


def test_cache_passes_cpythons_mapping_tests(make_cache: Any) -> None:
    suite = pytest.importorskip("test.mapping_tests", reason="this Python came without its own tests")

    class Tests(suite.BasicTestMappingProtocol):  # type: ignore[misc, name-defined]
        def _empty_mapping(self) -> Any:
            return make_cache().mapping()

        type2test = staticmethod(lambda: make_cache().mapping())

        def _reference(self) -> dict[str, Any]:
            return {"1": "2", "key1": "value1", "key2": (1, 2, 3)}

    names = [name for name in dir(Tests) if name.startswith("test_")]
    assert len(names) >= 10
    for name in names:
        getattr(Tests(name), name)()


def test_mapping_entries_are_copies_and_expire(cache: Cache[Any]) -> None:
    users = cache.mapping(ttl=60)
    users["ada"] = {"age": 36}
    users["ada"]["age"] = 0
    assert users["ada"] == {"age": 36}
    assert 0 < (cache.ttl("ada") or 0) <= 60
    assert (users.pop("ada"), users.pop("ada", None), 5 in users) == ({"age": 36}, None, False)  # type: ignore[comparison-overlap]
    with pytest.raises(KeyError):
        users.popitem()
    with pytest.raises(TypeError):
        users[5] = 1  # type: ignore[index]


def test_concurrent_setdefault_calls_get_the_same_value(cache: Cache[Any], run_threads: Any) -> None:
    users = cache.mapping()
    assert len(set(run_threads(16, lambda number: users.setdefault("first", number)))) == 1


def test_items_skips_keys_removed_during_iteration(cache: Cache[Any]) -> None:
    users = cache.mapping()
    users.update(ada=1, bob=2, eve=3)
    read = {}
    for name, value in users.items():
        read[name] = value
        cache.remove_many({"ada", "bob", "eve"} - {name})
    assert len(read) == 1
    assert dict(users.items()) == read
    assert len(list(users.values())) == 1
