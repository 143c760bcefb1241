"""Every operation on keys agrees with one model: through every class, with and without guards, tracking and a
namespace, and from two threads.
"""

import itertools
import random
import weakref

import django
import pytest
from django.conf import settings

from api.entries import clients
from api.entries.model import DELETES, Model
from distributed_consistent_cache import CacheError
from distributed_consistent_cache._backends.ending import end, run_now
from distributed_consistent_cache._backends.tracked import track
from distributed_consistent_cache._transactions.state import Outcome, Transaction
from distributed_consistent_cache.contrib.django import _backend
from distributed_consistent_cache.testing import failing
from support import servers
from support.connecting import TIMEOUT_SECONDS, wait_until_live

NUMBERS = itertools.count()
BOTH = (False, True)
# Each class, and whether it can have guards and a namespace.
CLASSES = {
    "Cache": (clients.CacheClient, BOTH, BOTH),
    "AsyncCache": (clients.AsyncCacheClient, BOTH, BOTH),
    "django": (clients.DjangoClient, BOTH, [False]),
    "async_django": (clients.AsyncDjangoClient, BOTH, [False]),
    "cachelib": (clients.CachelibClient, BOTH, BOTH),
    "dogpile": (clients.DogpileClient, [True], [False]),
}
SETUPS = {
    f"{name}-{'guards' if guards else 'plain'}-{'namespace' if namespace else 'root'}": (client, guards, namespace)
    for name, (client, all_guards, namespaces) in CLASSES.items()
    for guards in all_guards
    for namespace in namespaces
}
WRITES = ("set", "add", "put", "replace", "compare_and_put")
OTHERS = ("get", "get", "get", "peek", "touch", "touch_as_hit", "fail_to_remove")
RANDOM_STEPS = 120


@pytest.fixture(autouse=True)
def _no_read_back(monkeypatch):
    """The model has no clock, and Django's read of its own rejected set depends on one: see test_rejected_sets.py."""
    monkeypatch.setattr(_backend, "_STALENESS_SECONDS", 0)


class Run:
    """A client, the model, and the two threads that call both."""

    def __init__(self, client, model):
        self.client = client
        self.model = model
        self.callers = {"first": clients.Caller(), "second": clients.Caller()}
        self.lags = weakref.WeakKeyDictionary()
        self.steps = []

    def offered(self, operations):
        return [operation for operation in operations if hasattr(self.client, operation)]

    def call(self, caller, operation, *args):
        self.steps.append((caller, operation, *args))
        return self.callers[caller].run(getattr(self.client, operation), *args)

    def check(self, caller, operation, *args):
        result = self.call(caller, operation, *args)
        expected = self.model.run(caller, operation, *args)
        assert result is clients.UNKNOWN or result == expected, "\n".join(map(str, self.steps[-25:]))

    @property
    def hides_errors(self):
        return hasattr(self.client, "backend")

    def fail(self, caller, operation, *args):
        """Make a call that must raise, or in a backend report that it did nothing."""
        if self.hides_errors:
            nothing = sorted(args[0]) if operation == "set_many" else False
            assert self.call(caller, operation, *args) in (nothing, None, clients.UNKNOWN), self.steps[-1]
        else:
            with pytest.raises(CacheError):
                self.call(caller, operation, *args)

    def row(self):
        """Return a new value that is no lock's token."""
        return ("row", len(self.steps))

    def begin_and_write(self, caller):
        transaction = Transaction(self.lags, self)
        self.callers[caller].run(transaction.enter)
        transaction.note_write()
        return transaction

    def end(self, caller, transaction, outcome):
        transaction.prepare()
        self.callers[caller].run(lambda: run_now(end(transaction, outcome)))


@pytest.fixture
def own_server():
    server = servers.Server("--maxmemory-policy", "noeviction")
    yield server
    server.kill()


@pytest.fixture(params=["process", "server", pytest.param("fleet", marks=pytest.mark.slow)])
def location(request):
    """A URL, and the options that make the cache a new one."""
    number = next(NUMBERS)
    if request.param == "process":
        return "memory://", {"node_capacity": (1 << 23) + number}

    if request.param == "own_server":
        started = [request.getfixturevalue("own_server")]
    else:
        started = servers.three()[: 1 if request.param == "server" else 3]
    options = {"prefix": f"model{number}:", "timeout": TIMEOUT_SECONDS, "signing_key": "a key for these tests"}
    return " ".join(server.url for server in started), options


@pytest.fixture(params=SETUPS)
def run(request, location):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    client_class, guards, namespace = SETUPS[request.param]
    run = Run(client_class(*location, guards=guards, namespace=namespace), Model(guards=guards))
    yield run
    run.client.cache.close()
    for caller in run.callers.values():
        caller.close()


@pytest.fixture(params=["untracked", "tracked"])
def tracking(request, run):
    if request.param == "tracked":
        track(run.client.cache, run.lags, 0)


@pytest.mark.usefixtures("tracking")
def test_every_way_to_delete_has_the_same_effect_on_a_later_set(run):
    for delete in run.offered(DELETES):
        own, refilled, lock = (f"{delete}:{name}" for name in ("own", "refilled", "lock"))

        run.check("first", "get", own)
        run.check("first", delete, own)
        run.check("first", "set", own, run.row())

        # The refill hides the delete's tombstone.
        run.check("first", "get", refilled)
        run.check("second", "set", refilled, run.row())
        run.check("second", delete, refilled)
        run.check("second", "set", refilled, run.row())
        run.check("first", "set", refilled, run.row())
        run.check("second", "get", refilled)

        for add in run.offered(["add"]):
            run.check("first", "get", lock)
            run.check("second", add, lock, run.row())
            run.check("second", delete, lock)
            run.check("first", add, lock, run.row())


def test_a_miss_rejects_only_the_first_write_after_a_delete(run):
    for write in run.offered(["set", "add", "set_many"]):
        run.check("first", "get", write)
        run.check("second", "delete", write)
        for _ in range(2):
            args = [{write: run.row(), "not_missed": run.row()}] if write == "set_many" else [write, run.row()]
            run.check("first", write, *args)
            run.check("second", "get", write)


@pytest.mark.usefixtures("tracking")
def test_random_calls_agree_with_the_model(run):
    rng = random.Random(repr((type(run.client).__name__, run.model.guards)))
    for _ in range(RANDOM_STEPS):
        caller = rng.choice(["first", "second"])
        key = rng.choice(["a", "b"])
        group = rng.choices([WRITES, DELETES, OTHERS, ["set_many", "incr", "incr", "clear"]], [8, 4, 8, 2])[0]
        operation = rng.choice(run.offered(group))

        if operation in WRITES:
            run.check(caller, operation, key, run.row())
        elif operation == "set_many":
            run.check(caller, operation, {"a": run.row(), "b": run.row()})
        elif operation == "incr":
            run.check(caller, operation, "counter")
        elif operation == "clear":
            run.check(caller, operation)
        else:
            run.check(caller, operation, key)

    for key in ("a", "b", "counter"):
        run.check("first", "get", key)


@pytest.mark.slow
@pytest.mark.usefixtures("tracking")
@pytest.mark.parametrize("location", ["own_server"], indirect=True)
def test_calls_on_a_full_server_agree_with_the_model(run, own_server):
    long_value = random.Random(0).randbytes(2000)
    sets = {f"{write}:{past}": write for write in run.offered(["set", "set_many"]) for past in ("missed", "unread")}
    keys = [*sets, *run.offered(DELETES), "same_size"]
    for key in keys:
        if key.endswith("missed"):
            run.check("first", "get", key)
        run.check("second", "set", key, run.row())
    own_server.ask("CONFIG", "SET", "maxmemory", 1)

    run.check("first", "set", "same_size", run.row())
    for key, write in sets.items():
        run.fail("first", write, *([key, long_value] if write == "set" else [{key: long_value}]))
        run.model.set_without_room("first", key, hides_errors=run.hides_errors)
    for write in run.offered(["add"]):
        run.fail("first", write, "new", run.row())
        run.check("first", write, "same_size", run.row())
    for delete in run.offered(DELETES):
        run.check("first", delete, delete)

    for key in [*keys, "new"]:
        run.check("second", "get", key)


@pytest.mark.slow
@pytest.mark.parametrize("location", ["server", "fleet"], indirect=True)
@pytest.mark.parametrize("run", [name for name in SETUPS if name.endswith("root")], indirect=True)
def test_calls_on_a_failing_server_agree_with_the_model(run):
    cache = run.client.cache
    wait_until_live(cache)
    deletes = run.offered(["delete", "remove", "remove_at", "remove_many", "expire"])
    for key in ("set", *deletes):
        run.check("second", "set", key, run.row())

    with failing(cache):
        for key in ("set", "new"):
            value = run.row()
            run.fail("first", "set", key, value)
            run.model.set_without_server("first", key, value)
            if isinstance(run.client, clients.DogpileClient):
                # Its sets are invalidations.
                run.model.delete("first", key)
        for write in run.offered(["add"]):
            run.fail("first", write, "lock", run.row())
        for delete in deletes:
            run.fail("first", delete, delete)
            run.model.delete("first", delete)
    assert cache.wait_for_invalidations(60)
    wait_until_live(cache)

    for key in ("set", "new", "lock", *deletes):
        run.check("second", "get", key)


@pytest.mark.parametrize("outcome", [Outcome.COMMITTED, Outcome.ROLLED_BACK], ids=["commit", "rollback"])
def test_a_transaction_defers_its_sets_and_repeats_every_kind_of_delete(run, outcome):
    track(run.client.cache, run.lags, 0)
    # A remove with a condition is not repeated.
    deletes = [delete for delete in run.offered(DELETES) if delete not in {"compare_and_remove", "remove_at"}]
    for key in ("set", *deletes):
        run.call("second", "set", key, ("old",))

    transaction = run.begin_and_write("first")
    run.call("first", "set", "set", ("new",))
    assert (run.call("first", "get", "set"), run.call("second", "get", "set")) == (("new",), ("old",))

    for delete in deletes:
        run.call("first", delete, delete)
        assert run.call("second", "get", delete) is None, delete
        run.call("second", "set", delete, ("from the old row",))
        assert run.call("first", "get", delete) is None, delete

    run.end("first", transaction, outcome)
    is_committed = outcome is Outcome.COMMITTED
    assert run.call("second", "get", "set") == (("new",) if is_committed else ("old",))
    if is_committed:
        assert [delete for delete in deletes if run.call("second", "get", delete) is not None] == []
