"""Types the commands of docs/production.md."""

import json

from operations.deploy.hosts import ROLES, from_systemd, host_env, stop_command
from support.helpers import wait_until
from support.in_process import dccache
from support.manual import commands

THREE = ("cache-1", "cache-2", "cache-3")


class Operator:
    """Starts hosts, and types the page's commands."""

    def __init__(self, machines, read_program=from_systemd):
        self.machines = machines
        self._read_program = read_program
        self.second_password = ""

    @property
    def urls(self):
        return self.machines.localize(self._variables("any")["DCCACHE_SERVERS"])

    def _variables(self, host):
        return host_env(host, self.machines.password) | {"CACHE_SECOND_PASSWORD": self.second_password}

    def start(self, *hosts, roles=ROLES):
        for host in hosts:
            for role in roles:
                self.machines.start(host, role, self._read_program(role, self._variables(host)))

    def run(self, words, urls=None, code=0):
        words = [self.machines.localize(word) for word in words]
        done = dccache(*words, DCCACHE_SERVERS=urls or self.urls, DCCACHE_PREFIX="shop:")
        assert done.returncode == code, (words, done.stdout, done.stderr)
        return done.stdout

    def follow(self, section, *, urls=None, server_id=None):
        calls = commands("production", "dccache", section)
        assert calls
        return [self.run([server_id if word == "ID" else word for word in call], urls) for call in calls]

    def members(self):
        """The id of each server, by its URL."""
        done = dccache("fleet", "status", "--json", DCCACHE_SERVERS=self.urls, DCCACHE_PREFIX="shop:")
        return {server["address"]: str(server["id"]) for server in json.loads(done.stdout)["servers"]}

    def restart_one_by_one(self, roles=("server",)):
        (words,) = commands("production", "dccache", "Restart one by one")
        wait, restart, _pause = map(str.split, " ".join(words).split("&&"))
        assert restart == ["systemctl", "restart", "dccache-server"]

        for host in THREE:
            self.run(wait)
            self.run(stop_command(self._variables(host)))
            for role in roles:
                self.machines.stop(host, role)
            self.start(host, roles=roles)
        self.run(wait)

    def wait_until_ready(self, *hosts):
        for host in hosts:
            self.run(["fleet", "ready", "--all", f"valkey://{host}.example", "--wait", "120"])
            wait_until(lambda host=host: self.machines.is_ready(host))
