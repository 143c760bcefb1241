"""Real servers in zones."""

from distributed_consistent_cache import _core
from support.helpers import wait_until


class ZonedServers:
    """One server for each item of `zones`, such as "aabb". They are sorted by URL, as the ids of a new fleet are."""

    def __init__(self, start_server, zones, *options):
        self.zones = list(zones)
        self.servers = sorted((start_server(*options) for _ in self.zones), key=lambda server: server.url)
        self.plain_urls = [server.url for server in self.servers]
        self.urls = [f"{url}?zone={zone}" for url, zone in zip(self.plain_urls, self.zones, strict=True)]

    def of(self, zone):
        return [server for server, its_zone in zip(self.servers, self.zones, strict=True) if its_zone == zone]

    def kill(self, zone):
        for server in self.of(zone):
            server.kill()

    def zones_holding(self, key):
        """The zone of each server that has a record of this key."""
        pairs = zip(self.servers, self.zones, strict=True)
        return sorted(zone for server, zone in pairs if server.ask("EXISTS", f"dcc:{key}"))


def wait_until_down(cache, count):
    wait_until(lambda: sum(server.state == "down" for server in cache.servers()) == count)


def wait_until_settled(cache):
    """Wait until all servers are in sync, and no keys are moving."""

    def is_settled():
        is_live = all(server.state == "live" for server in cache.servers())
        return is_live and not _core._ServerOps.placement(cache)["is_rebalancing"]

    wait_until(is_settled)
