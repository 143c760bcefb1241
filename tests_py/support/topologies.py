"""Real Cluster and Sentinel set-ups on loopback. Their processes are killed by `close`, or when this process ends."""

import binascii
import contextlib
import functools
import secrets
import socket
import subprocess
import time
from pathlib import Path

from support import servers

HOST = "127.0.0.1"
SLOTS = 16384
# A failure timeout that no test reaches, so that a busy machine causes no failover.
NEVER_MS = 600_000


def poll(condition, what, *, seconds=60.0):
    """Waits until `condition()` is true. The default outlasts a Sentinel's TILT mode and a repeated election."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds:g} s for {what}"
        time.sleep(0.01)


def slot_of(name):
    """The hash slot of a key name without a hash tag."""
    return binascii.crc_hqx(name.encode(), 0) % SLOTS


class Node(servers.Server):
    """A server on a TCP port, configured by the lines of a file."""

    def __init__(self, *lines, password=None, is_sentinel=False, port=None):
        self.port, self.password = port or servers.free_port(), password
        self.lines = [*lines, *([f"requirepass {password}"] if password else [])]
        super().__init__(*(["--sentinel"] if is_sentinel else []))

    @property
    def address(self):
        return f"{HOST}:{self.port}"

    @property
    def url(self):
        return f"redis://{self.address}"

    def start(self):
        config = Path(self.folder.name, "server.conf")
        lines = [f"port {self.port}", f"bind {HOST}", f"dir {self.folder.name}", *self.lines]
        config.write_text("\n".join(lines) + "\n", encoding="utf-8")
        self.process = subprocess.Popen([servers.program(), config, *self.options], stdout=subprocess.DEVNULL)
        poll(self._listens, f"{self.address} to listen")

    def _listens(self):
        assert self.process.poll() is None, f"{self.address} exited at its start"
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

    def close(self):
        self.kill()
        self.folder.cleanup()

    def ask(self, *command):
        return self.pipeline([command])[0]

    def pipeline(self, commands):
        """The replies to these commands. An error reply is raised."""
        try:
            return self._send(commands)
        except ConnectionError:
            # A Sentinel closes a server's client connections when it changes its role.
            return self._send(commands)

    def _send(self, commands):
        login = [("AUTH", self.password)] if self.password else []
        with socket.create_connection((HOST, self.port), timeout=30) as connection:
            connection.sendall(b"".join(map(servers.encode, [*login, *commands])))
            with connection.makefile("rb") as replies:
                return [servers.read_reply(replies) for _ in [*login, *commands]][len(login) :]

    def info(self, section):
        return _fields(self.ask("INFO", section))

    def errors(self, code):
        """How many errors with this code it has sent, such as MOVED."""
        return int(self.info("errorstats").get(f"errorstat_{code}", "count=0").removeprefix("count="))

    def listeners(self):
        """How many of its connections have CLIENT TRACKING on."""
        return int(self.info("clients")["tracking_clients"])

    def is_primary(self):
        return self.ask("ROLE")[0] == b"master"

    def wait_for(self, replica):
        """Waits until the replica has every write that this primary has now."""
        poll(lambda: replica.info("replication").get("master_link_status") == "up", "the replication link")
        # A primary starts streaming only after the replica's first acknowledgement.
        offset = int(self.info("replication")["master_repl_offset"])
        poll(lambda: int(replica.info("replication")["slave_repl_offset"]) >= offset, "the replica to catch up")


def _fields(text):
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)


_DATA_NODE = ('save ""', "repl-diskless-sync-delay 0", "maxmemory 1gb", "maxmemory-policy allkeys-lru")


class _Topology(contextlib.AbstractContextManager):
    def __init__(self):
        self.nodes = []

    def _start(self, *lines, **options):
        self.nodes.append(Node(*lines, **options))
        return self.nodes[-1]

    def flush(self):
        for node in self.primaries:
            node.ask("FLUSHALL")

    def close(self):
        for node in self.nodes:
            node.close()

    def __exit__(self, *exception):
        self.close()


class Cluster(_Topology):
    """Three primaries with a third of the slots each. With `has_replica`, the first one has a replica.

    ports: the primaries' ports, or None for a free one. There may be more or fewer than three.
    ranges: the slots are cut into this many ranges, which go to the primaries in turn.
    """

    DATABASE = 0
    # While the cluster forms. Nodes gossip at half of this interval.
    FORMING_TIMEOUT_MS = 500

    def __init__(self, *lines, has_replica=False, node_timeout_ms=NEVER_MS, ports=(None, None, None), ranges=None):
        super().__init__()
        self.lines, self.node_timeout_ms, ranges = lines, node_timeout_ms, ranges or len(ports)
        self.primaries = [self._start_node(port) for port in ports]
        self.replica = self._start_node() if has_replica else None
        for number, node in enumerate(self.primaries):
            owned = [(at * SLOTS // ranges, (at + 1) * SLOTS // ranges - 1) for at in range(number, ranges, len(ports))]
            node.ask("CLUSTER", "ADDSLOTSRANGE", *(slot for edges in owned for slot in edges))
        for epoch, node in enumerate(self.nodes, 1):
            node.ask("CLUSTER", "SET-CONFIG-EPOCH", epoch)
        self._meet()
        if self.replica:
            self.replica.ask("CLUSTER", "REPLICATE", self.primaries[0].id)
            self.primaries[0].wait_for(self.replica)
            # The other primaries vote only for a node that they know as a replica.
            poll(lambda: all(b"slave" in node.ask("CLUSTER", "NODES") for node in self.nodes), "the replica's role")
        self._settle()

    @property
    def url(self):
        """One seed, which the failover tests leave running."""
        return self.primaries[1].url

    def _start_node(self, port=None):
        bus_port = servers.free_port()
        cluster = ("cluster-enabled yes", f"cluster-port {bus_port}", f"cluster-node-timeout {self.FORMING_TIMEOUT_MS}")
        failover = ("cluster-replica-no-failover yes", "cluster-replica-validity-factor 0")
        node = self._start(
            *_DATA_NODE, *cluster, *failover, "cluster-allow-replica-migration no", *self.lines, port=port
        )
        node.id, node.bus_port = node.ask("CLUSTER", "MYID").decode(), bus_port
        return node

    def _meet(self):
        def knows_all(node):
            known = node.ask("CLUSTER", "NODES").decode()
            strangers = [other for other in self.nodes if other.id not in known]
            if "handshake" not in known:
                for other in strangers:
                    node.ask("CLUSTER", "MEET", HOST, other.port, other.bus_port)
            return not strangers and "handshake" not in known

        poll(lambda: sum(map(knows_all, self.nodes)) == len(self.nodes), "the nodes to meet")

    def _settle(self):
        def is_ok(node):
            info = _fields(node.ask("CLUSTER", "INFO"))
            return (info["cluster_state"], int(info["cluster_slots_ok"])) == ("ok", SLOTS)

        poll(lambda: all(map(is_ok, self.nodes)), "the cluster to form")
        for node in self.nodes:
            node.ask("CONFIG", "SET", "cluster-node-timeout", self.node_timeout_ms, "cluster-replica-no-failover", "no")
        poll(lambda: all(map(is_ok, self.nodes)), "the cluster to settle")

    def add_primary(self):
        """Adds a primary without slots."""
        self.primaries.append(self._start_node())
        self._meet()
        self._settle()
        return self.primaries[-1]

    def owner(self, slot):
        ranges = self.primaries[1].ask("CLUSTER", "SLOTS")
        node_id = next(primary[2] for first, last, primary, *_ in ranges if first <= slot <= last).decode()
        return next(node for node in self.nodes if node.id == node_id)

    def start_migration(self, slots, source, target):
        """Moves the keys of these slots. The source still owns the slots, and answers ASK."""
        target.pipeline([("CLUSTER", "SETSLOT", slot, "IMPORTING", source.id) for slot in slots])
        source.pipeline([("CLUSTER", "SETSLOT", slot, "MIGRATING", target.id) for slot in slots])
        for slot in slots:
            while keys := source.ask("CLUSTER", "GETKEYSINSLOT", slot, 100):
                source.ask("MIGRATE", HOST, target.port, "", 0, 30_000, "KEYS", *keys)

    def finish_migration(self, slots, source, target):
        """Gives the slots to the target, in the order that `redis-cli --cluster reshard` uses."""
        for node in (target, source, *(node for node in self.primaries if node not in {source, target})):
            node.pipeline([("CLUSTER", "SETSLOT", slot, "NODE", target.id) for slot in slots])


class Sentinels(_Topology):
    """A primary, its replica, and three Sentinels. The Sentinels and the data nodes have different passwords."""

    SERVICE, PASSWORD, SENTINEL_PASSWORD, DATABASE = "shop", "data-secret", "sentinel-secret", 2

    def __init__(self, *, down_after_ms=NEVER_MS):
        super().__init__()
        data_node = (*_DATA_NODE, f"masterauth {self.PASSWORD}")
        self.primary = self._start(*data_node, password=self.PASSWORD)
        self.replica = self._start(*data_node, f"replicaof {HOST} {self.primary.port}", password=self.PASSWORD)
        self.primary.wait_for(self.replica)
        # The Sentinels are told about each other, because discovery takes seconds.
        ids = {servers.free_port(): secrets.token_hex(20) for _ in range(3)}
        self.sentinels = [self._start_sentinel(port, ids, down_after_ms) for port in ids]
        poll(lambda: all(map(self._sees_replica, self.sentinels)), "the Sentinels to reach the replica")

    def _start_sentinel(self, port, ids, down_after_ms):
        settings = [
            f"myid {ids[port]}",
            f"monitor {self.SERVICE} {HOST} {self.primary.port} 2",
            f"auth-pass {self.SERVICE} {self.PASSWORD}",
            f"down-after-milliseconds {self.SERVICE} {down_after_ms}",
            f"failover-timeout {self.SERVICE} 5000",
            f"known-replica {self.SERVICE} {HOST} {self.replica.port}",
            *(f"known-sentinel {self.SERVICE} {HOST} {other} {ids[other]}" for other in ids if other != port),
        ]
        lines = [f"sentinel {setting}" for setting in settings]
        return self._start(*lines, password=self.SENTINEL_PASSWORD, is_sentinel=True, port=port)

    def _sees_replica(self, sentinel):
        [replica] = sentinel.ask("SENTINEL", "REPLICAS", self.SERVICE)
        fields = dict(zip(replica[::2], replica[1::2], strict=True))
        return (fields[b"flags"], fields[b"master-link-status"]) == (b"slave", b"ok")

    @property
    def primaries(self):
        return [self.primary]

    @property
    def url(self):
        return self.url_with()

    def url_with(self, *, addresses=None, service=SERVICE, password=PASSWORD, sentinel_password=SENTINEL_PASSWORD):
        hosts = ",".join(addresses or [sentinel.address for sentinel in self.sentinels])
        return f"redis+sentinel://:{password}@{hosts}/{service}/{self.DATABASE}?sentinel_password={sentinel_password}"


@functools.cache
def shared_cluster():
    """The Cluster that all tests of this process share. They must leave its nodes and slots as they are."""
    return Cluster(has_replica=True)


@functools.cache
def shared_sentinels():
    """The Sentinel set-up that all tests of this process share. They must leave its nodes running."""
    return Sentinels()
