"""With a signing key, nothing is unpickled that was not signed under it; and nothing of the key is ever shown."""

import pickle
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SerializationError
from support.fixture_types import MakeCache
from support.samples.encoded import SIGNED_VALUES

OLD, NEW, OTHER = b"the old secret, 22 byte", b"the new secret, 22 byte", b"another party's secret"


@pytest.mark.parametrize("compression", [None, "lz4", "zstd", "zstd-dict"])
def test_signed_values_round_trip(compression: Any, make_cache: MakeCache) -> None:
    cache = make_cache(signing_key=OLD, compression=compression)
    for key, value in SIGNED_VALUES.items():
        assert cache.put(key, value, 1)
        assert cache.get(key) == (value, 1)
        assert cache.get(key, read_quorum="all") == (value, 1)
        assert cache.put(key, value, 1), "the very same value"
    cache.put_many(SIGNED_VALUES, 2)
    assert cache.get_many(SIGNED_VALUES) == {key: (value, 2) for key, value in SIGNED_VALUES.items()}
    assert cache.value_stats().refused == 0


class Explodes:
    """Its pickle calls `boom`."""

    def __reduce__(self) -> Any:
        return boom, ()


def boom() -> None:
    raise AssertionError("it was unpickled")


@pytest.mark.parametrize(
    ("writer", "reader", "why"),
    [
        (OTHER, NEW, "its signature is wrong"),
        (None, NEW, "it is not signed, and this cache has a signing key"),
        (OTHER, None, "it is signed, and this cache has no signing key"),
    ],
)
def test_wrongly_signed_value_is_rejected_before_unpickling(
    writer: Any, reader: Any, why: str, make_cache: MakeCache, reopen: MakeCache
) -> None:
    values = {"small": Explodes(), "large": [Explodes(), "text " * 5_000], "plain": 7}
    written = make_cache(signing_key=writer)
    written.put_many(values, 1)
    cache = reopen(written, signing_key=reader)
    for number, key in enumerate(values):
        with pytest.raises(SerializationError, match=why) as raised:
            cache.get(key)
        assert f'"{key}"' in str(raised.value)
        assert cache.value_stats().refused == 2 * number + 1
        with pytest.raises(SerializationError, match=why):
            cache.get_many([key])
    # Nothing is lost: they stay until they are overwritten.
    assert len(cache) == 3
    assert "small" in cache
    assert cache.put("small", "mine", 2)
    assert cache.get("small") == ("mine", 2)


def test_signing_keys_can_be_rotated(make_cache: MakeCache, reopen: MakeCache) -> None:
    old = make_cache(signing_key=OLD)
    old.put_many(SIGNED_VALUES, 1)
    # First every cache learns to read the new one, then they sign under it, and then the old one goes.
    for keys in ([OLD, NEW], (NEW, OLD), [OLD]):
        assert reopen(old, signing_key=keys).get_many(SIGNED_VALUES) == {
            key: (value, 1) for key, value in SIGNED_VALUES.items()
        }
    new = make_cache(signing_key=[NEW, OLD])
    new.put_many(SIGNED_VALUES, 1)
    assert reopen(new, signing_key=NEW).get_many(SIGNED_VALUES) == {
        key: (value, 1) for key, value in SIGNED_VALUES.items()
    }
    with pytest.raises(SerializationError):
        reopen(new, signing_key=OLD).get("text")


def test_a_caller_that_can_compute_the_value_treats_a_refused_one_as_a_miss(
    make_cache: MakeCache, reopen: MakeCache
) -> None:
    def get_or_compute(cache: Cache, key: str) -> Any:
        try:
            value, timestamp = cache.get(key)
        except SerializationError:
            timestamp = -1
        if timestamp < 0:
            value = f"computed for {key}"
            cache.put(key, value)  # the clock's timestamp is newer
        return value

    theirs = make_cache(signing_key=OTHER)
    theirs.put("key", "theirs", 1)
    cache = reopen(theirs, signing_key=NEW)
    assert get_or_compute(cache, "key") == "computed for key"
    assert get_or_compute(cache, "key") == "computed for key"
    assert cache.value_stats().refused == 1
    assert cache.get("key")[0] == "computed for key"


@pytest.mark.parametrize(
    ("key", "error"),
    [
        (b"", ValueError),
        (b"x" * 15, ValueError),
        (b"x" * 65, ValueError),
        ([], ValueError),
        ((), ValueError),
        ([OLD, NEW, OTHER], ValueError),
        ([OLD, b"short"], ValueError),
        ("a short secret", ValueError),
        (bytearray(OLD), TypeError),
        (7, TypeError),
        ({OLD}, TypeError),
        ([OLD, "text"], ValueError),
        ([OLD, None], TypeError),
    ],
)
def test_invalid_signing_key_is_rejected_and_not_shown(key: Any, error: type[Exception], make_cache: MakeCache) -> None:
    with pytest.raises(error, match="signing_key") as raised:
        make_cache(signing_key=key)
    said = str(raised.value)
    assert "nothing was done" in said
    assert not any(part in said for part in ("secret", "xxx", "short"))


@pytest.mark.parametrize("length", [16, 64])
def test_shortest_and_longest_signing_keys_are_accepted(length: int, make_cache: MakeCache) -> None:
    cache = make_cache(signing_key=[b"k" * length, OLD])
    cache.put("key", 1, 1)
    assert cache.get("key") == (1, 1)


def test_signing_key_is_never_exposed(make_cache: MakeCache, reopen: MakeCache) -> None:
    written = make_cache(signing_key=[OLD, NEW])
    written.put_many(SIGNED_VALUES, 1)
    cache = reopen(written, signing_key=OTHER)
    shown = [repr(cache), repr(cache.value_stats()), repr(cache.stats()), repr(cache.explain("text")), cache.metrics()]
    with pytest.raises(SerializationError) as raised:
        cache.get("text")
    shown += [str(raised.value), repr(raised.value)]
    with pytest.raises(TypeError) as refused:
        pickle.dumps(cache)
    shown.append(str(refused.value))
    assert not any("secret" in text for text in shown)


def rotate(first: Cache[Any], reopen: MakeCache, use: Any) -> Cache[Any]:
    """Deploy the keys as docs/security.md says, and return the last cache."""
    use(first, "old")
    both = reopen(first, signing_key=[OLD, NEW])
    use(both, "old")
    swapped = reopen(both, signing_key=[NEW, OLD])
    use(swapped, "new")
    return reopen(swapped, signing_key=NEW)


WRITES: dict[str, Any] = {
    "set": lambda cache, key: cache.set(key, 7, ttl=600),
    "set without a TTL": lambda cache, key: cache.set(key, 7),
    "add": lambda cache, key: cache.add(key, 7, ttl=600),
    "incr": lambda cache, key: cache.incr(key, 7, ttl=600),
    "put_many": lambda cache, key: cache.put_many({key: 7}, ttl=600),
    "tagged set": lambda cache, key: cache.set(key, 7, ttl=600, tags=["prices"]),
    "tagged result": lambda cache, key: cache.get_or_compute(key, lambda: 7, ttl=600, tags=["prices"]),
}


@pytest.mark.parametrize("write", WRITES)
def test_rotation_keeps_what_the_new_key_has_signed(write: str, make_cache: MakeCache, reopen: MakeCache) -> None:
    def places(cache: Cache[Any]) -> list[Any]:
        return [cache, cache.namespace("shop"), cache.namespace("shop").namespace("carts")]

    def use(cache: Cache[Any], key: str) -> None:
        for place in places(cache):
            # This read brings the generation keys into the process.
            place.get("old")
            WRITES[write](place, key)

    for place in places(rotate(make_cache(signing_key=OLD), reopen, use)):
        WRITES[write](place, "later")
        assert [place.get_value(key) for key in ("new", "later", "absent")] == [7, 7, None]


def test_namespace_whose_record_has_a_dropped_signature_is_empty(make_cache: MakeCache, reopen: MakeCache) -> None:
    old = make_cache(signing_key=OLD)
    old.namespace("shop").set("price", 7)

    shop = reopen(old, signing_key=NEW).namespace("shop")
    assert (shop.get_value("price"), shop.get_many(["price"]), "price" in shop) == (None, {}, False)


@pytest.mark.parametrize("is_nested", [False, True])
def test_prefix_that_only_reads_raises_for_a_wrong_key_and_clears_nothing(
    make_cache: MakeCache, reopen: MakeCache, style: Any, is_nested: bool
) -> None:
    def carts(cache: Any) -> Any:
        return (cache.namespace("shop") if is_nested else cache).namespace("carts")

    old = make_cache(signing_key=OLD)
    carts(old).set("7", "tea")

    script = reopen(old, signing_key=NEW)
    with pytest.raises(SerializationError):
        style.run(carts(style.of(script)).prefix(only_reads=True))
    assert carts(reopen(script, signing_key=OLD)).get_value("7") == "tea"


def test_clears_work_on_records_that_were_signed_again(make_cache: MakeCache, reopen: MakeCache) -> None:
    def use(cache: Cache[Any], key: str) -> None:
        cache.namespace("shop").set(key, 7)
        cache.set(key, 7, tags=["prices"])

    cache = rotate(make_cache(signing_key=OLD), reopen, use)
    cache.namespace("shop").clear()
    cache.clear_tag("prices")
    assert (cache.namespace("shop").get_value("new"), cache.get_value("new")) == (None, None)
