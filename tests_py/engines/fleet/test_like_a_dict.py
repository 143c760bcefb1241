"""With room and one failure at a time, a fleet of real servers is a dict: no old value, no miss and no error."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.helpers import wait_until

KEYS = [f"row:{number}" for number in range(600)]
SHORT_TTL = 0.2
OUTAGE_SECONDS = 2.5


class History:
    """A fleet, and the dict that it must equal."""

    def __init__(self, start_server, connect, seed, replicas, **options):
        self.rng = random.Random(seed)
        self.replicas = replicas
        self.start_server = start_server
        self.members = [start_server() for _ in range(replicas + 1)]
        self.removed = []

        urls = [server.url for server in self.members]
        self.cache = connect(urls, replicas=replicas, unsigned=True, near=None, remember_removes=1, **options)
        self.sync()

        self.version = 0
        self.lasting = dict.fromkeys(KEYS, 0)
        self.expiring = {}
        self.cache.put_many(self.lasting)

    def write(self, keys):
        """Overwrite a third of the keys, give a third a value with a short TTL, and remove the others."""
        self.version += 1
        lasting = dict.fromkeys(keys[::3], self.version)
        expiring = dict.fromkeys(keys[1::3], self.version)
        assert not self.cache.put_many(lasting)
        assert not self.cache.put_many(expiring, ttl=SHORT_TTL)
        self.cache.remove_many(keys[2::3])

        for key in keys:
            self.lasting.pop(key, None)
            self.expiring.pop(key, None)
        self.lasting |= lasting
        self.expiring |= expiring

    def compare(self, keys):
        found = {key: value for key, (value, _) in self.cache.get_many(keys).items() if value != self.expiring.get(key)}
        assert found == {key: self.lasting[key] for key in keys if key in self.lasting}

    def work(self, stop, rng):
        while not stop.wait(0.1):
            self.write(rng.sample(KEYS, 3))
            self.compare(rng.sample(KEYS, 20))

    def sync(self):
        cache = self.cache
        wait_until(lambda: cache.sync().converged and all(server.state == "live" for server in cache.servers()))

    def add(self):
        self.members.append(self.removed.pop() if self.removed else self.start_server())
        self.cache.add_server(self.members[-1].url)

    def remove(self):
        server = self.members.pop(self.rng.randrange(len(self.members)))
        self.cache.remove_server(next(member.id for member in self.cache.servers() if member.address == server.url))
        self.removed.append(server)

    def crash(self):
        server = self.rng.choice(self.members)
        server.kill()
        time.sleep(OUTAGE_SECONDS)
        server.start()

    def stall(self):
        server = self.rng.choice(self.members)
        server.stop()
        time.sleep(OUTAGE_SECONDS)
        server.resume()

    def step(self, *actions):
        """Run the actions beside writes and reads. Then check what a repair makes of writes that leave no record."""
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            worker = pool.submit(self.work, stop, random.Random(self.rng.random()))
            try:
                for action in actions:
                    action()
                self.sync()
            finally:
                stop.set()
            worker.result()

        self.write(self.rng.sample(KEYS, len(KEYS) // 2))
        wait_until(lambda: not any(self.has_expiring_record(server) for server in self.members))
        self.expiring.clear()
        self.sync()
        self.compare(KEYS)

        records = sum(len(server.ask("KEYS", "dcc:row:*")) for server in self.members)
        assert records == self.replicas * len(self.lasting)

    @staticmethod
    def has_expiring_record(server):
        script = (
            "for _, key in ipairs(redis.call('KEYS', ARGV[1])) do if redis.call('PTTL', key) >= 0 then return 1 end end"
        )
        return server.ask("EVAL", script, 0, "dcc:row:*")


def test_no_old_value_returns_after_a_server_was_added(start_server, connect):
    history = History(start_server, connect, seed=0, replicas=2)
    history.step(history.add)


@pytest.mark.timing
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_cache_behaves_like_a_dict_through_random_resizes_and_failures(start_server, connect, replicas):
    history = History(start_server, connect, seed=random.random(), replicas=replicas, timeout=1)
    resizes = history.rng.sample([history.add, history.remove], 2)

    for resize in [*resizes, history.add]:
        failures = [history.rng.choice([history.crash, history.stall])] if replicas > 1 else []
        history.step(resize, *failures)
