"""A running Django site moves from a Redis backend, as docs/migrate.md says: no logout, no error and no stale page."""

import contextlib
import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support import outside
from support.manual import page

pytestmark = [outside.needs("django_redis"), pytest.mark.slow]

PACKAGE = "distributed_consistent_cache.contrib.django"
DJANGO_REDIS, DJANGO = "django_redis.cache.RedisCache", "django.core.cache.backends.redis.RedisCache"
MIGRATE = "manage('dccache_migrate')"


class Worker:
    """A process of `migrating_site.py`."""

    def __init__(self, process):
        self._process = process

    def __call__(self, expression):
        print(expression, file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def visit(self, *arguments):
        response = self(f"visit(*{arguments})")
        assert isinstance(response, dict), response
        return response


@pytest.fixture
def start(tmp_path, start_server):
    """Return a function that starts a worker. The workers end before their servers."""
    with contextlib.ExitStack() as stack:

        def start(caches):
            command = [sys.executable, Path(__file__).with_name("migrating_site.py"), json.dumps({"CACHES": caches})]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            return Worker(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, text=True, **pipes)))

        yield start


def stages(url, backend=DJANGO_REDIS, **both):
    """Return CACHES before, during and after the migration. The second is the one in the manual."""
    names = {}
    exec(page("migrate").partition("### Keep sessions")[2].partition("```python")[2].partition("```")[0], names)
    old, new = (names["CACHES"][alias] | {"LOCATION": url, **both} for alias in ("old", "default"))
    old["BACKEND"] = backend
    # Without a near cache, each read must be current at once.
    new["OPTIONS"] = {"timeout": 30, "near": None, "prefix": "shop:"}
    final = {name: value for name, value in new.items() if name != "FROM"} | {"BACKEND": f"{PACKAGE}.Cache"}
    return {"default": old}, {"default": new, "old": old}, {"default": final}


class Visitors:
    """What the visitors of the site have done, and must still see."""

    def __init__(self):
        self._visits, self._logged_out, self._throttled, self._numbers = {}, [], [], itertools.count(1)

    def use(self, *workers):
        """Check that these workers know the past, and that each sees what the other does."""
        for writer, reader in itertools.permutations(workers):
            self.check(reader)
            number = next(self._numbers)
            staying, leaving = (writer.visit("/login/ada")["session"] for _ in range(2))
            self._visits[staying] = 0
            assert reader.visit("/show", leaving)["user"] == "ada"
            writer.visit("/logout", leaving)
            self._logged_out.append(leaving)
            writer.visit(f"/edit/{number}")
            assert reader.visit("/show")["page"] == f"costs {number}"
            address = f"192.0.2.{number}"
            assert [one.visit("/limited", "", address)["status"] for one in (writer, reader, writer)] == [200, 200, 429]
            self._throttled.append(address)
            self.check(reader)

    def check(self, worker):
        for session in self._visits:
            self._visits[session] += 1
            shown = worker.visit("/show", session)
            assert (shown.get("user"), shown.get("visits")) == ("ada", self._visits[session])
        assert not any("user" in worker.visit("/show", session) for session in self._logged_out)
        assert all(worker.visit("/limited", "", address)["status"] == 429 for address in self._throttled)


@pytest.mark.parametrize(
    ("backend", "key_prefix"),
    # With this KEY_PREFIX, the old keys lie under the new cache's prefix.
    [(DJANGO_REDIS, ""), (DJANGO, "shop")],
)
def test_site_moves_one_worker_at_a_time_and_can_turn_back(backend, key_prefix, start, start_server, tmp_path):
    (tmp_path / "price").write_text("0")
    before, during, after = stages(start_server().url, backend, KEY_PREFIX=key_prefix)
    old, first, second, new = map(start, (before, during, during, after))
    visitors, idle = Visitors(), old.visit("/login/idle")["session"]
    assert "no issues" in first("manage('check')")
    for is_last in (False, True):
        visitors.use(old, first)
        with ThreadPoolExecutor(1) as pool:
            migration = pool.submit(second, MIGRATE)
            while not migration.done():
                first("cache.add('views', 0, None), cache.incr('views')")
                visitors.check(first)
        assert migration.result().startswith("default: copied")
        visitors.use(first, second)
        if not is_last:
            assert "old caches are in use" in second("manage('dccache_migrate', '--undo')")
    visitors.use(first, new)
    assert first(MIGRATE).startswith("default: already switched")
    visitors.use(second, new)
    assert new.visit("/show", idle)["user"] == "idle"
    assert new("cache.get('views')") == old("cache.get('views')") > 0
    assert (new("cache.ttl('views')"), 0 < new("cache.ttl('page')") <= 3600) == (None, True)


WRITES = [
    "cache.set('a', 1, 600, 2)",
    "cache.add('a', 2, version=2), cache.add(key='b', value=2, timeout=None)",
    "cache.incr('a', 5, 2), cache.decr('b')",
    "cache.touch('b', 6000), cache.persist('a', 2)",
    "cache.incr_version('b')",
    "cache.expire('b', 60000, 2)",
    "cache.set_many({'a': [3], 'b': None}, 600)",
    "cache.delete('a', 2), cache.delete_many(key for key in 'a')",
    "cache.set('a', 4), cache.delete_pattern('b*', version=2)",
    "cache.set('a', 5, 0)",
    "cache.clear()",
]
# Each key's value, and the number of digits of its TTL.
STATE = "[(cache.get(key, 'absent', v), len(str(cache.ttl(key, v)))) for key in 'ab' for v in (1, 2)]"


def test_every_write_reaches_both_caches_before_and_after_the_switch(start, start_server):
    old, during, new = map(start, stages(start_server().url))
    for _ in range(2):
        states = []
        for write in WRITES:
            assert not isinstance(during(write), str), write
            states.append(during(STATE))
            assert old(STATE) == new(STATE) == states[-1], write
        assert all(one != other for one, other in itertools.pairwise(states))
        last = during(MIGRATE)
    assert last.startswith("default: already switched"), "clear() keeps the switch"


def test_copy_takes_all_tenants_and_leaves_other_data_alone(start, start_server):
    server = start_server()
    old, during, new = map(start, stages(server.url, KEY_FUNCTION="__main__.tenant_key"))
    server.ask("LPUSH", ":1:queue", "task")
    server.ask("SET", b":1:\xff", "1")
    assert old("cache.set('a', 1, version=7), cache.lock('import').acquire()") == [True, True]
    assert during(MIGRATE).startswith("default: copied 1 key")
    assert new("cache.get('a', version=7), list(cache.cache)") == [1, ["tenant-7/a"]]
    assert server.ask("EXISTS", ":1:queue", "tenant-1/import", b":1:\xff") == 3


def test_copy_is_repeated_if_its_key_is_deleted_meanwhile():
    from distributed_consistent_cache.contrib.django._mirror import NewStore, copy_key

    class Overtaken(NewStore):
        def write(self, key, entry):
            source.delete(key)
            super().write(key, entry)

    with Cache.from_url("memory://") as source, Cache.from_url("memory://") as target:
        source.set("session", "ada")
        assert not copy_key(NewStore(source), Overtaken(target), "session")
        assert "session" not in target


def test_site_works_while_the_cache_that_it_does_not_read_is_down(start, start_server):
    old_server, new_server = start_server(), start_server()
    caches = stages(old_server.url)[1]
    caches["default"]["LOCATION"] = new_server.url
    switched = start(caches)
    assert switched(MIGRATE).startswith("default: copied")
    switched("cache.get('a')")
    old_server.kill()
    assert switched("cache.set('a', 1), cache.get('a')") == [True, 1]

    caches["old"]["LOCATION"], caches["default"]["LOCATION"] = new_server.url, old_server.url
    waiting = start(caches)
    assert waiting("cache.set('a', 2), cache.get('a')") == [True, 2]
    assert waiting(MIGRATE).endswith("Run this again")
    assert waiting("cache.get('a')") == 2


def test_wrong_settings_name_their_fix(start, start_server):
    _, during, after = stages(start_server().url)
    mistakes = {
        "set FROM to that": {"FROM": "default"},
        "give it the KEY_PREFIX": {"KEY_PREFIX": "other"},
        "Set LOCATION to a server": {"LOCATION": "memory://"},
        "only after the migration": {"OPTIONS": {"track_transactions": True}},
        "must name an entry of django-redis": {"FROM": "plain"},
    }
    wrong = {fix: during["default"] | change for fix, change in mistakes.items()}
    worker = start(during | wrong | {"plain": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}})
    for fix in mistakes:
        assert fix in worker(f"django.core.cache.caches[{fix!r}]")
    assert "change BACKEND from Migration to Cache" in worker("cache.cache")
    assert "Deploy that to every worker first" in start(after)(MIGRATE)
