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
from distributed_consistent_cache._tracking.ending import end, run_now
from distributed_consistent_cache._tracking.tracked import track
from distributed_consistent_cache._transactions.state import Outcome, Transaction
from support import servers
from support.connecting import TIMEOUT_SECONDS

NUMBERS = itertools.count()
BOTH = (False, True)
# Each class, and whether it can have guards and a namespace.
CLASSES = {
    "Cache": (clients.CacheClient, BOTH, BOTH),
    "AsyncCache": (clients.AsyncCacheClient, BOTH, BOTH),
    "django": (clients.DjangoClient, BOTH, [False]),
    "async_django": (clients.AsyncDjangoClient, BOTH, [False]),
    "cachelib": (clients.CachelibClient, BOTH, BOTH),
    "dogpile": (clients.DogpileClient, [False], [False]),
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


@pytest.fixture(params=["process", "server", pytest.param("fleet", marks=pytest.mark.slow)])
def location(request):
    """A URL, and the options that make the cache a new one."""
    number = next(NUMBERS)
    if request.param == "process":
        return "memory://", {"node_capacity": (1 << 23) + number}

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
