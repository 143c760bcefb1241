"""A real Prometheus on loopback, with the shipped alert rules sped up."""

import contextlib
import json
import math
import re
import subprocess
import time
import urllib.parse
import urllib.request

from support.helpers import wait_until
from support.paths import DOCS
from support.servers import free_port

SCRAPE_SECONDS = 2
_MINUTES = {"s": 1 / 60, "m": 1, "h": 60}


def shortened(rules):
    """Shortens each `for` and each range, and keeps their order: 1m becomes 4 s, 5m 9 s, and 30m 22 s."""

    def shorten(match):
        minutes = int(match["count"]) * _MINUTES[match["unit"]]
        return f"{match['before']}{round(4 * math.sqrt(minutes))}s"

    return re.sub(r"(?P<before>\[|for: )(?P<count>\d+)(?P<unit>[smh])\b", shorten, rules)


class Prometheus(contextlib.AbstractContextManager):
    """jobs: the loopback ports of each job. Entering it waits until all of them have been scraped."""

    def __init__(self, folder, jobs):
        rules = (DOCS / "prometheus-alerts.yml").read_text(encoding="utf-8")
        (folder / "rules.yml").write_text(shortened(rules), encoding="utf-8")

        config = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [instance(port) for port in ports]}]}
                for job, ports in jobs.items()
            ],
        }
        (folder / "config.yml").write_text(json.dumps(config), encoding="utf-8")

        self._folder = folder
        self._targets = sum(map(len, jobs.values()))
        self._address = instance(free_port())

    def __enter__(self):
        command = [
            "prometheus",
            f"--config.file={self._folder / 'config.yml'}",
            f"--storage.tsdb.path={self._folder / 'data'}",
            f"--web.listen-address={self._address}",
            "--log.level=warn",
        ]
        self._process = subprocess.Popen(command)
        try:
            wait_until(self._has_scraped_all)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception):
        self._process.kill()
        self._process.wait()

    def _has_scraped_all(self):
        assert self._process.poll() is None, "Prometheus exited at its start"
        time.sleep(0.2)
        with contextlib.suppress(OSError):
            return self.values("count(dcc_keys)") == [self._targets]
        return False

    def ask(self, path, **query):
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as reply:
            return json.load(reply)["data"]

    def rows(self, query, **options):
        """The labels and the value of each series of a query's result."""
        return [(row["metric"], float(row["value"][1])) for row in self.ask("query", query=query, **options)["result"]]

    def values(self, query):
        return [value for _, value in self.rows(query)]


def instance(port):
    return f"127.0.0.1:{port}"
