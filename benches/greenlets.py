"""How many round trips 100 greenlets take that each get a key from a server 20 ms away. It needs gevent."""

import importlib
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback
from proxy import delaying_proxy

GREENLETS: Final = 100
DELAY_SECONDS: Final = 0.02
ROUNDS: Final = 9


def main() -> None:
    """Print the first round, which also opens the hub's connection, and the median."""
    gevent = importlib.import_module("gevent")
    # Monkey-patching would have imported these.
    for name in ("gevent.socket", "gevent.lock"):
        importlib.import_module(name)
    gevent.sleep(0)
    with (
        tempfile.TemporaryDirectory() as folder,
        loopback.server(shutil.which("valkey-server") or "redis-server", Path(folder, "server")) as server,
        delaying_proxy(server.port, DELAY_SECONDS) as port,
        Cache.connect(f"redis://{loopback.HOST}:{port}", signing_key="a key for a benchmark", near=None) as cache,
    ):
        items = {f"key:{number}": number for number in range(GREENLETS)}
        cache.put_many(items)
        trips = []
        for _ in range(ROUNDS):
            began = time.perf_counter()
            greenlets = gevent.joinall([gevent.spawn(cache.get_value, key) for key in items])
            trips.append((time.perf_counter() - began) / DELAY_SECONDS)
            assert sorted(one.value for one in greenlets) == list(items.values())
        print(f"{GREENLETS} greenlets: {trips[0]:.1f} round trips at first, then {statistics.median(trips):.1f}")


if __name__ == "__main__":
    main()
