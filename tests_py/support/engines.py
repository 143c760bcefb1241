"""The engines under test, and the fixtures that create their caches. `contract/` and `stress/` use them.

    cache                        an empty cache
    make_cache(default_ttl=1)    another one, with arguments that every engine has
    reopen(cache, decode=..)     the entries of a cache, read by one with other arguments
    state(cache)                 all that can be seen of a cache: it says that nothing was done

Each test runs on each engine of `ENGINES`, and most also on `DEPLOYMENTS`. A new engine is a subclass of `Engine`.
"""

import collections
import itertools
import os
import random
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from distributed_consistent_cache import Cache
from support import helpers, servers, topologies
from support.awaited import Awaited, Loops
from support.connecting import TIMEOUT_SECONDS, wait_until_live
from support.fixture_types import MakeCache, State


class Engine(ABC):
    """Makes caches for one test, with three places for entries, each of which is in at least two.

    Arguments are those that every engine has: replicas, write_quorum, read_quorum, default_ttl, serializer, decode,
    compression, signing_key, clock.
    """

    name: ClassVar[str]

    def __init__(self) -> None:
        self.opened: list[Cache[Any]] = []

    @abstractmethod
    def make(self, **arguments: Any) -> Cache[Any]:
        """An empty cache, with room for some hundred megabytes, that shares nothing with others."""

    @abstractmethod
    def reopen(self, cache: Cache[Any], **arguments: Any) -> Cache[Any]:
        """A cache with other arguments that finds the entries of this one, as a program does that is started later."""

    def state(self, cache: Cache[Any]) -> Any:
        """All that can be seen of a cache; an engine that can look deeper says more."""
        found = cache.get_many(sorted(cache), on_error="return")
        return len(cache), found, {key for key in found if cache.ttl(key) is None}

    def allow_scrub(self) -> None:  # noqa: B027 - only a fleet has one
        """Lets the caches that are made from now on run their anti-entropy scrub."""

    def clean_up(self) -> None:
        """The test is over."""
        for cache in self.opened:
            cache.close()


class Embedded(Engine):
    """Nodes in this process."""

    name = "embedded"

    def make(self, **arguments: Any) -> Cache[Any]:
        own: dict[str, Any] = {"nodes": 3, "replicas": 2, "node_capacity": "256MiB", "gossip_interval": None}
        return Cache(**own | arguments)

    def reopen(self, cache: Cache[Any], **arguments: Any) -> Cache[Any]:
        with tempfile.TemporaryDirectory() as folder:
            cache.save(Path(folder) / "snapshot")
            return Cache.load(Path(folder) / "snapshot", **arguments)

    def state(self, cache: Cache[Any]) -> Any:
        return helpers.state(cache)


class Remote(Engine):
    """Valkey or Redis servers, which all tests share: each cache has a prefix of its own."""

    numbers = itertools.count()

    def __init__(self) -> None:
        super().__init__()
        self.prefixes: dict[int, str] = {}
        # Starts the servers. On a machine without one, the test is skipped here and needs no clean-up.
        self.primaries()

    @abstractmethod
    def connect(self, **arguments: Any) -> Cache[Any]:
        """A client of the servers."""

    @abstractmethod
    def primaries(self) -> Iterable[servers.Server]:
        """The servers that accept writes."""

    def _open(self, prefix: str, **arguments: Any) -> Cache[Any]:
        cache = self.connect(prefix=prefix, **{"timeout": TIMEOUT_SECONDS} | arguments)
        self.prefixes[id(cache)] = prefix
        return cache

    def clean_up(self) -> None:
        super().clean_up()
        # A scan would also have to pass the keys of earlier tests.
        for server in self.primaries():
            server.ask("FLUSHALL")

    def make(self, **arguments: Any) -> Cache[Any]:
        return self._open(f"test-{os.getpid()}-{next(self.numbers)}:", **arguments)

    def reopen(self, cache: Cache[Any], **arguments: Any) -> Cache[Any]:
        return self._open(self.prefixes[id(cache)], **arguments)


class Fleet(Remote):
    """Three independent servers.

    A scrub that meets a write in flight invalidates the results that use its key, which costs a computation at an
    arbitrary moment. So the repair lease seems to belong to another client, unless `allow_scrub` was called.
    """

    name = "fleet"
    is_scrub_allowed = False

    def connect(self, **arguments: Any) -> Cache[Any]:
        arguments.setdefault("replicas", 2)
        return Cache.connect([server.url for server in self.primaries()], **arguments)

    def primaries(self) -> Iterable[servers.Server]:
        return servers.three()

    def allow_scrub(self) -> None:
        self.is_scrub_allowed = True

    def _open(self, prefix: str, **arguments: Any) -> Cache[Any]:
        cache = super()._open(prefix, **arguments)
        # New servers need a resync, for which `connect` waits only briefly. It needs the repair lease.
        wait_until_live(cache)

        if not self.is_scrub_allowed:
            for server in self.primaries():
                server.ask("SET", f"{prefix}~repairs", "another client")
            # Ticks take turns, so a scrub that has already begun ends before this one.
            helpers.run_background_ticks(cache)
        return cache


class DefaultFleet(Fleet):
    """The fleet of docs/production.md: three zones, three replicas, and writes to a majority."""

    name = "default-fleet"

    def connect(self, **arguments: Any) -> Cache[Any]:
        urls = ",".join(f"{server.url}?zone={zone}" for server, zone in zip(self.primaries(), "abc", strict=True))
        return Cache.connect(urls, **arguments)


class Deployment(Remote):
    """Servers that replicate by themselves. The client writes one replica, so a test's `replicas` is left out."""

    @abstractmethod
    def url(self) -> str:
        """The one URL that a user would have."""

    def connect(self, **arguments: Any) -> Cache[Any]:
        arguments.pop("replicas", None)
        return Cache.connect(self.url(), **arguments)


class Database(Deployment):
    """Database 3 of a single server."""

    name = "database"

    def url(self) -> str:
        return f"{servers.three()[0].url}?db=3"

    def primaries(self) -> Iterable[servers.Server]:
        return servers.three()[:1]


class Cluster(Deployment):
    """A Cluster of three shards."""

    name = "cluster"

    def url(self) -> str:
        return str(topologies.shared_cluster().url)

    def connect(self, **arguments: Any) -> Cache[Any]:
        return super().connect(**{"unsigned": True} | arguments)

    def primaries(self) -> Iterable[servers.Server]:
        return list(topologies.shared_cluster().primaries)


class Awaiting(Engine):
    """Another engine, each call of whose caches is awaited in an event loop."""

    of: ClassVar[type[Engine]]

    def __init__(self) -> None:
        super().__init__()
        self.engine, self.loops = self.of(), Loops()

    def make(self, **arguments: Any) -> Any:
        return Awaited(self.engine.make(**arguments), self.loops)

    def reopen(self, cache: Any, **arguments: Any) -> Any:
        return Awaited(self.engine.reopen(cache.cache, **arguments), self.loops)

    def state(self, cache: Any) -> Any:
        return self.engine.state(cache.cache)

    def allow_scrub(self) -> None:
        self.engine.allow_scrub()

    def clean_up(self) -> None:
        super().clean_up()
        self.engine.clean_up()
        self.loops.close()


class AwaitingEmbedded(Awaiting):
    name, of = "embedded-awaited", Embedded


class AwaitingFleet(Awaiting):
    name, of = "fleet-awaited", Fleet


class AwaitingDatabase(Awaiting):
    name, of = "database-awaited", Database


class AwaitingCluster(Awaiting):
    name, of = "cluster-awaited", Cluster


ENGINES: list[Any] = [Embedded, Fleet, DefaultFleet]

# The tests of what methods do, and not of what else a `Cache` is to Python, or of what becomes of its values.
AWAITED: list[Any] = [AwaitingEmbedded, AwaitingFleet]
OF_METHODS = {
    *("test_bulk", "test_expiry", "test_newest_wins", "test_quorums", "test_serialization_errors", "test_timestamps"),
    *("test_bulk_errors", "test_conditional_writes", "test_get_or_compute"),
}
# An event loop keeps errors in circles, until they are collected.
NOT_AWAITED = {"test_errors_leave_no_reference_to_the_value"}

DEPLOYMENTS = [Database, Cluster]
AWAITED_DEPLOYMENTS = [AwaitingDatabase, AwaitingCluster]
# These modules and tests are about converting arguments and values, which a fleet and a deployment share.
OF_CONVERSION = {
    *("test_arguments", "test_numeric_arguments", "test_plain_data_only", "test_plain_decoder", "test_serializers"),
    *("test_typed_values", "test_values", "test_mutation_during_put", "test_compression", "test_serialization_errors"),
    *("test_exception_propagation", "test_bulk_errors", "test_put_many_accepts_every_form_of_items"),
    "test_a_bad_item_stops_the_call_and_those_before_it_are_written",
    "test_keys_are_the_same_in_every_process_and_can_be_read",
}
# Quorums count the replicas that the client writes itself. On a deployment that is always one.
OF_CLIENT_REPLICAS = {"test_quorums"}
# These modules count no computations, and their writes must survive a concurrent scrub.
WITH_SCRUB = {"test_threads_on_every_engine", "test_conditional_writes", "test_newest_wins"}


# Otherwise the ids of the cases would depend on whether the command names their folder or one above it.
@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Each test runs on each engine; those of methods awaited as well."""
    if "engine" in metafunc.fixturenames:
        module = metafunc.module.__name__.rpartition(".")[2]
        is_awaited = module in OF_METHODS and metafunc.function.__name__ not in NOT_AWAITED
        engines = ENGINES + (AWAITED if is_awaited else [])
        if not {module, metafunc.function.__name__} & (OF_CONVERSION | OF_CLIENT_REPLICAS):
            engines += DEPLOYMENTS + (AWAITED_DEPLOYMENTS if is_awaited else [])
        metafunc.parametrize("engine", engines, ids=lambda engine: engine.name, indirect=True)


# Each takes about a second on servers, because it makes thousands of calls.
HEAVY = {
    "test_a_long_sequence_of_calls_agrees_with_a_dictionary",
    "test_a_value_of_64_mb_round_trips",
    "test_an_error_that_is_raised_again_describes_only_the_later_call",
    "test_counters_add_up_under_many_threads",
    "test_each_key_can_be_removed_while_they_are_iterated_over",
    "test_cache_passes_cpythons_mapping_tests",
    "test_large_values_round_trip_in_many_threads",
    "test_the_newest_of_concurrent_puts_returns_true_and_stays",
    "test_exactly_one_value_wins_a_timestamp_tie",
    "test_two_threads_share_one_iteration",
    "test_explain_agrees_with_get_and_with_the_miss_counters",
    "test_add_and_incr_report_a_tombstone_in_another_timestamp_unit",
    "test_iteration_yields_each_unchanged_key_once_and_ends",
    "test_recursion_reaches_depth_200",
    "test_rejected_add_keeps_the_existing_value",
    "test_without_a_timestamp_writes_are_newer_in_the_order_of_the_calls",
}


def everyday_cases(test: str, engine: type[Engine]) -> int:
    """How many parameter combinations of a test `make test` runs on an engine. On `Embedded` it runs all."""
    if test in HEAVY:
        return 1 if engine is Database else 0
    return 1 if issubclass(engine, Awaiting) else 2


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the other combinations as slow, so that `make test-slow` runs them. Each engine has its own fixed sample."""
    cases = collections.defaultdict(list)
    for item in items:
        engine = item.callspec.params.get("engine") if hasattr(item, "callspec") else None
        if engine is not Embedded and isinstance(engine, type) and issubclass(engine, Engine):
            cases[item.path.name, item.name.partition("[")[0], engine].append(item)
    for (_, test, engine), group in cases.items():
        random.Random(test + engine.name).shuffle(group)
        for item in group[everyday_cases(test, engine) :]:
            item.add_marker(pytest.mark.slow)


@pytest.fixture
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    engine: Engine = request.param()
    if request.path.stem in WITH_SCRUB:
        engine.allow_scrub()
    yield engine
    engine.clean_up()


@pytest.fixture
def make_cache(engine: Engine) -> MakeCache:
    def make(**arguments: Any) -> Cache[Any]:
        engine.opened.append(engine.make(**arguments))
        return engine.opened[-1]

    return make


@pytest.fixture
def reopen(engine: Engine) -> MakeCache:
    def again(cache: Cache[Any], **arguments: Any) -> Cache[Any]:
        engine.opened.append(engine.reopen(cache, **arguments))
        return engine.opened[-1]

    return again


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache[Any]:
    return make_cache()


@pytest.fixture
def state(engine: Engine) -> State:
    return engine.state
