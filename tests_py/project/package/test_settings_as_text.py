"""Settings as an environment variable gives them work, or the error names the cause."""

import asyncio
import inspect
import itertools
import time
from datetime import UTC, datetime

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ManualClock, SerializationError
from distributed_consistent_cache._base.options import parse_values
from support.connecting import open_url

VERBATIM = {"urls", "prefix", "signing_key", "credentials", "clock"}
PARAMETERS = {**inspect.signature(Cache).parameters, **inspect.signature(Cache.connect).parameters}
FLAGS = [name for name, parameter in PARAMETERS.items() if isinstance(parameter.default, bool)]
SPELLINGS = {"plain": str, "from a file": lambda value: f"\ufeff {str(value).upper()}\r\n", "blank": lambda _: ""}


def defaults_as_text(constructor, spell):
    parameters = inspect.signature(constructor).parameters
    return {name: spell(parameter.default) for name, parameter in parameters.items() if name not in VERBATIM}


@pytest.mark.parametrize("spell", SPELLINGS.values(), ids=SPELLINGS)
def test_every_option_of_nodes_takes_text(spell):
    with Cache(**defaults_as_text(Cache, spell)) as cache:
        assert cache.replicas == 3


@pytest.mark.parametrize("spell", SPELLINGS.values(), ids=SPELLINGS)
def test_every_option_of_servers_takes_text(spell, start_server):
    options = defaults_as_text(Cache.connect, spell) | {"timeout": "20", "write_quorum": spell("majority")}

    with Cache.connect(f"\ufeff{start_server().url}\r\n", **options) as cache:
        assert cache.set("key", 1)


@pytest.mark.parametrize("name", FLAGS)
def test_a_flag_is_true_only_for_a_word_that_means_true(name):
    for text in ("False", "0", "off", " NO\n"):
        assert parse_values({name: text})[name] is False
    for text in ("True", "1", "on", " YES\n"):
        assert parse_values({name: text})[name] is True
    for text in ("None", "'False'", "2"):
        with pytest.raises(TypeError, match=f"{name} must be True or False"):
            parse_values({name: text})


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("timeout", "0.5", 0.5),
        ("lag", "1", 1),
        ("default_ttl", "86_400", 86_400),
        ("write_quorum", " Majority ", "majority"),
        ("read_quorum", "2", 2),
        ("compression", "LZ4", "lz4"),
        ("compression", "False", None),
        ("near", "0", None),
        ("near", "64MB\n", "64MB"),
        ("report_interval", "off", None),
        ("prefix", "None\n", "None\n"),
        ("signing_key", "", ""),
    ],
)
def test_text_becomes_the_value_that_it_spells(name, text, value):
    assert parse_values({name: text}) == {name: value}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"default_ttl": "5m"}, "seconds without a unit.* '5m'"),
        ({"default_ttl": "0"}, "must be above 0"),
        ({"nodes": "2.5"}, "nodes must be int"),
        ({"write_quorum": "none"}, "write_quorum is 'none'"),
        ({"compression": "redis://:sesame@localhost"}, r"compression is 'redis://:\*\*@localhost'"),
    ],
)
def test_ambiguous_text_is_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        Cache(**options)


def test_from_url_takes_names_in_any_letter_case():
    url = "\ufeffMEMORY://?Nodes=2&compression=LZ4&default_ttl=\r\n"

    with Cache.from_url(url, REPLICAS="3", Default_TTL="60", clock=ManualClock()) as cache:
        cache.set("key", 1)
        assert cache.replicas == 2
        assert cache.ttl("key") == 60


@pytest.mark.parametrize(
    "wrap",
    [lambda cache: cache, lambda cache: cache.namespace("shop"), AsyncCache],
    ids=["cache", "namespace", "async"],
)
def test_memoize_takes_text(wrap):
    clock = ManualClock()
    with Cache(clock=clock) as cache:

        @wrap(cache).memoize(ttl="60", stale="", jitter="0", copy="False", inherit="off", on_error="RAISE")
        def computed_at():
            return clock.now()

        first = computed_at()
        clock.advance(59)
        assert computed_at() == first
        clock.advance(1)
        assert computed_at() > first

        with pytest.raises(TypeError, match="ttl must be a number of seconds"):
            wrap(cache).memoize(ttl="")


@pytest.mark.parametrize("when", [time.time(), datetime.now(UTC)], ids=["float", "datetime"])
@pytest.mark.parametrize(
    "call",
    [
        lambda cache, when: cache.put("key", 2, when),
        lambda cache, when: cache.put_many({"key": 2}, when),
        lambda cache, when: cache.put_many([("key", 2, when)]),
        lambda cache, when: cache.remove("key", when),
        lambda cache, when: cache.remove_many(["key"], when),
        lambda cache, when: cache.clear(when),
        lambda cache, when: cache.node(0).put("key", 2, when),
        lambda cache, when: cache.namespace("shop").put("key", 2, when),
        lambda cache, when: cache.namespace("shop").clear(when),
        lambda cache, when: asyncio.run(AsyncCache(cache).put("key", 2, when)),
    ],
    ids=itertools.count(),
)
def test_a_time_as_timestamp_is_refused_with_its_conversion(call, when):
    with Cache() as cache:
        cache.put("key", 1, 1)

        with pytest.raises(TypeError, match=r"cache\.now\(\).*int\(time\.time\(\) \* 1e6\)"):
            call(cache, when)
        assert cache.get("key") == (1, 1)


def test_a_line_end_is_part_of_a_signing_key(start_server):
    url = start_server().url
    with open_url(url, signing_key="0123456789abcdef\n") as cache:
        cache.set("key", 1)

    with open_url(url, signing_key=b"0123456789abcdef\n") as cache:
        assert cache.get_value("key") == 1
    with (
        open_url(url, signing_key="0123456789abcdef") as cache,
        pytest.raises(SerializationError, match="line end"),
    ):
        cache.get_value("key")


@pytest.mark.parametrize(
    ("encoding", "cause"), [("utf-8", "line end"), ("utf-8-sig", "byte order mark"), ("utf-16", "UTF-16")]
)
def test_a_key_file_that_is_too_long_names_the_cause(encoding, cause):
    with pytest.raises(ValueError, match=cause):
        Cache(signing_key=("ab" * 32 + "\n").encode(encoding))


@pytest.mark.parametrize("constructor", [Cache.from_url, Cache.connect])
def test_a_url_in_utf16_names_the_cause(constructor):
    with pytest.raises(ValueError, match="UTF-16"):
        constructor("memory://".encode("utf-16-le").decode())
