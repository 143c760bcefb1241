"""Deterministic simulation: the cache's real nodes on a faulty network, in
virtual time.

`Scenario` runs calls and faults that you script; `simulate` runs random
ones, generated from seeds. `FleetScenario` and `simulate_fleet` do the same
for a fleet of servers, and `simulate_deployment` runs seeds of a single
server, Sentinel or a Cluster. Invariants are checked on all nodes after
every event, and the nodes must converge once the faults end. A seed gives
the same execution on every machine, so any failure can be replayed. Nothing
here touches your caches, the network or the clock.

>>> from distributed_consistent_cache.simulation import Scenario, simulate
>>> script = Scenario(nodes=5, replicas=3, loss=0.1)
>>> script = script.put(0.0, "user:1", b"Ada", timestamp=1).crash(0.1, node=2)
>>> report = script.run()
>>> report.violation is None, report.values
(True, {'user:1': (b'Ada', 1)})
>>> simulate(first_seed=0, seeds=10).violations
[]
"""

from collections.abc import Iterable
from typing import Literal, Self, TypeAlias

from ._core import (
    ScenarioReport,
    SimulationReport,
    Violation,
    run_fleet_scenario,
    run_scenario,
    simulate,
    simulate_deployment,
    simulate_fleet,
)

__all__ = [
    "FleetScenario",
    "Quorum",
    "Scenario",
    "ScenarioReport",
    "SimulationReport",
    "Violation",
    "simulate",
    "simulate_deployment",
    "simulate_fleet",
]

Quorum: TypeAlias = int | Literal["one", "majority", "all"]


class Scenario:
    """A simulated cluster and a script of calls and faults.

    Each step is a method. Its first argument, `at`, is the virtual time in
    seconds since the start, 0 to 86,400. It returns the scenario, so steps
    can be chained. Steps may be added in any order; those with equal times
    run in the order added. Nothing is executed or validated before `run`,
    which raises ValueError, TypeError, OverflowError or KeyTooLargeError
    for an invalid argument, with a note that names the step.

    Nodes are numbered from 0, and a joining node takes the lowest free
    number. A step that does not apply at its time, such as `recover` for a
    node that has left, does nothing.

    >>> script = Scenario(nodes=3, replicas=2)
    >>> script = script.put(0, "key", b"value", timestamp=1).crash(1, node=0)
    >>> script.run().values
    {'key': (b'value', 1)}
    """

    def __init__(
        self,
        *,
        seed: int = 0,
        nodes: int = 3,
        replicas: int | None = None,
        node_capacity: int | str = "1MiB",
        write_quorum: Quorum = "all",
        read_quorum: Quorum = "one",
        gossip_interval: float = 0.1,
        delay: float = 0.01,
        loss: float = 0.0,
        duplication: float = 0.0,
        lateness: float = 0.0,
    ) -> None:
        """Describe the cluster and its network. `run` raises ValueError or
        TypeError for an invalid argument.

        seed: determines every random choice, 0 to 2**63-1. nodes: the
        initial number, 1 to 16. replicas, node_capacity, write_quorum,
        read_quorum: see `Cache`. gossip_interval: approximate seconds
        between a node's gossip rounds, 0.001 to 3600.

        The other arguments apply to messages between nodes, and between a
        client and any node but its home. Probabilities are from 0 to 1, in
        steps of 0.001. delay: the maximum latency in seconds, 0 to 60.
        loss: the probability that a message is lost. duplication: that it
        arrives twice. lateness: that it is delayed by up to 20 more
        seconds, long after its sender has timed out.
        """
        self._steps: list[tuple[object, ...]] = []
        self._seed = seed
        self._nodes = nodes
        self._replicas = replicas
        self._node_capacity = node_capacity
        self._write_quorum = write_quorum
        self._read_quorum = read_quorum
        self._gossip_interval = gossip_interval
        self._delay = delay
        self._loss = loss
        self._duplication = duplication
        self._lateness = lateness

    # Client calls.

    def put(
        self, at: float, key: str, value: bytes, *, timestamp: int, ttl: float | None = None, home: int = 0
    ) -> Self:
        """A client on the node `home` puts a value. timestamp: 0 to
        2**63-1. ttl: see `Cache.put`; None for no expiry.

        The client waits half a second for each reply. A value that fits in
        no node is rejected, and counted as refused.
        """
        return self._add(at, "put", home, key, value, timestamp, ttl)

    def touch(self, at: float, key: str, *, ttl: float | None, home: int = 0) -> Self:
        """A client on the node `home` gives an entry a new TTL. See
        `Cache.touch`; None for no expiry.
        """
        return self._add(at, "touch", home, key, ttl)

    def remove(self, at: float, key: str, *, timestamp: int, home: int = 0) -> Self:
        """A client on the node `home` removes a key. timestamp: 0 to 2**63-1."""
        return self._add(at, "remove", home, key, timestamp)

    def get(self, at: float, key: str, *, home: int = 0) -> Self:
        """A client on the node `home` gets a key. The simulator checks that
        the result matches an earlier put.
        """
        return self._add(at, "get", home, key)

    # Node faults and membership changes.

    def crash(self, at: float, *, node: int, noticed_after: float = 0.0) -> Self:
        """A node crashes and loses its memory. The others detect it after
        `noticed_after` seconds, 0 to 86,400.
        """
        return self._add(at, "crash", node, noticed_after)

    def suspect(self, at: float, *, node: int) -> Self:
        """A node is wrongly marked as down. It keeps its memory, and
        messages in flight still reach it.
        """
        return self._add(at, "suspect", node)

    def recover(self, at: float, *, node: int) -> Self:
        """A crashed or suspected node comes back: with its memory if it
        kept it, otherwise empty.
        """
        return self._add(at, "recover", node)

    def join(self, at: float, *, capacity: int | str = "1MiB") -> Self:
        """A new node joins. capacity: 16 KiB to 1 TiB. A scenario may have
        100 nodes, including the initial ones.
        """
        return self._add(at, "join", capacity)

    def leave(self, at: float, *, node: int) -> Self:
        """A node starts to leave permanently. It stops being a replica, and
        transfers its entries until `dismiss`.
        """
        return self._add(at, "leave", node)

    def dismiss(self, at: float, *, node: int) -> Self:
        """Remove a leaving node if it has transferred all its entries.
        Otherwise it stays.
        """
        return self._add(at, "dismiss", node)

    # Network faults.

    def block(self, at: float, *, sender: int, receiver: int) -> Self:
        """Drop messages from one node to another, in that direction only.
        The cluster is not notified.
        """
        return self._add(at, "block", sender, receiver)

    def split(self, at: float, side_a: Iterable[int], side_b: Iterable[int] | None = None) -> Self:
        """Partition the network: drop messages between two sides, in both
        directions. The cluster is not notified.

        side_b: None for all nodes that are not on side_a. Nodes that join
        later are on side_b, unless they are listed.
        """
        return self._add(at, "split", list(side_a), None if side_b is None else list(side_b))

    def unblock(self, at: float) -> Self:
        """Undo every `block` and `split`."""
        return self._add(at, "unblock")

    def cut(self, at: float, side_a: Iterable[int], side_b: Iterable[int] | None = None) -> Self:
        """Partition the network and notify the cluster, as `Cache.cut`
        does. The sides are as in `split`.
        """
        return self._add(at, "cut", list(side_a), None if side_b is None else list(side_b))

    def heal(self, at: float) -> Self:
        """Undo every `cut`."""
        return self._add(at, "heal")

    def run(self, *, until: float | None = None, broken: Iterable[int] = ()) -> ScenarioReport:
        """Run the steps, end all faults, and let the nodes gossip until
        they converge.

        until: when the faults end, in seconds, from the last step to
        86,400; None for one second after the last step. broken: nodes that
        do not recover at the end; the others must converge without them.

        Returns a ScenarioReport with statistics, the final value of each
        key, and in `violation` the first violated invariant, if any.
        Running a scenario again gives an equal report. Raises ValueError,
        TypeError, OverflowError or KeyTooLargeError, before anything runs,
        for an invalid argument of this call, a step or the constructor.
        """
        return run_scenario(
            self._steps,
            seed=self._seed,
            nodes=self._nodes,
            replicas=self._replicas,
            node_capacity=self._node_capacity,
            write_quorum=self._write_quorum,
            read_quorum=self._read_quorum,
            gossip_interval=self._gossip_interval,
            delay=self._delay,
            loss=self._loss,
            duplication=self._duplication,
            lateness=self._lateness,
            until=until,
            broken=broken,
        )

    def __repr__(self) -> str:
        sizes = f"seed={self._seed!r}, nodes={self._nodes!r}, replicas={self._replicas!r}"
        return f"<Scenario({sizes}) of {len(self._steps)} steps>"

    def _add(self, *step: object) -> Self:
        self._steps.append(step)
        return self


class FleetScenario:
    """Simulated servers and clients, and a script of calls and faults. It
    runs the code of `Cache.connect` against modelled servers.

    Each step is a method, as in `Scenario`. Its first argument, `at`, is
    the virtual time in seconds since the start, 0 to 86,400, and it returns
    the scenario. Servers and clients are numbered from 0, and an added
    server takes the next number. A client's timeout is a quarter of a
    second. Nothing is validated before `run`.

    >>> script = FleetScenario(servers=3, replicas=2)
    >>> script = script.stop(0, server=0).put(1, "key", b"value", timestamp=1)
    >>> script.start(2, server=0, memory="lost").run().values
    {'key': (b'value', 1)}
    """

    def __init__(
        self, *, seed: int = 0, servers: int = 3, replicas: int = 2, clients: int = 2, loss: float = 0.0
    ) -> None:
        """Describe the servers and clients. `run` raises ValueError or
        TypeError for an invalid argument.

        seed: determines every random choice, 0 to 2**63-1. servers: the
        initial number, 1 to 16. replicas: per entry, 1 to `servers`.
        clients: processes that use the cache, 1 to 16. loss: the
        probability that a message is lost, 0 to 1, in steps of 0.001.
        """
        self._steps: list[tuple[object, ...]] = []
        self._seed = seed
        self._servers = servers
        self._replicas = replicas
        self._clients = clients
        self._loss = loss

    # Client calls.

    def put(
        self,
        at: float,
        key: str,
        value: bytes,
        *,
        timestamp: int | None = None,
        ttl: float | None = None,
        client: int = 0,
    ) -> Self:
        """A client puts a value. timestamp: 0 to 2**63-1, or None to use
        the clock. ttl: see `Cache.put`; None for no expiry.
        """
        return self._add(at, "put", client, key, value, timestamp, ttl)

    def touch(self, at: float, key: str, *, ttl: float | None, client: int = 0) -> Self:
        """A client gives an entry a new TTL; None for no expiry."""
        return self._add(at, "touch", client, key, ttl)

    def remove(self, at: float, key: str, *, timestamp: int | None = None, client: int = 0) -> Self:
        """A client removes a key. timestamp: see `put`."""
        return self._add(at, "remove", client, key, timestamp)

    def get(self, at: float, key: str, *, client: int = 0) -> Self:
        """A client gets a key. The simulator checks that the result is no
        staler than guaranteed.
        """
        return self._add(at, "get", client, key)

    def add_server(self, at: float, *, client: int = 0) -> Self:
        """A client adds a new server: see `Cache.add_server`."""
        return self._add(at, "add", client)

    def remove_server(self, at: float, *, server: int, client: int = 0) -> Self:
        """A client removes a server: see `Cache.remove_server`."""
        return self._add(at, "remove_server", client, server)

    # Server faults.

    def stop(self, at: float, *, server: int) -> Self:
        """A server stops."""
        return self._add(at, "stop", server)

    def start(self, at: float, *, server: int, memory: Literal["kept", "saved", "lost"] = "lost") -> Self:
        """A stopped server restarts: with all its data ("kept"), with the
        data of its last `save` ("saved"), or empty ("lost").
        """
        return self._add(at, "start", server, memory)

    def save(self, at: float, *, server: int) -> Self:
        """A server persists its data to disk."""
        return self._add(at, "save", server)

    def evict(self, at: float, *, server: int, keys: int = 1) -> Self:
        """A server evicts 1 to 255 arbitrary keys, which may include its
        hints of the writes that other servers missed.
        """
        return self._add(at, "evict", server, keys)

    def flush(self, at: float, *, server: int) -> Self:
        """All keys of a server are deleted."""
        return self._add(at, "flush", server)

    def fill(self, at: float, *, server: int) -> Self:
        """A server is out of memory for new values until `make_room`."""
        return self._add(at, "fill", server)

    def make_room(self, at: float, *, server: int) -> Self:
        """A server has free memory again."""
        return self._add(at, "make_room", server)

    def slow(self, at: float, *, server: int, by: float) -> Self:
        """Delay messages to and from a server by `by` seconds, 0 to 86,400."""
        return self._add(at, "slow", server, by)

    # Client faults.

    def cut(self, at: float, *, client: int, server: int) -> Self:
        """Partition a client from a server until `heal`."""
        return self._add(at, "cut", client, server)

    def heal(self, at: float, *, client: int, server: int) -> Self:
        """Undo a `cut`."""
        return self._add(at, "heal", client, server)

    def kill(self, at: float, *, client: int) -> Self:
        """A client dies in the middle of its call, and a new client takes
        its number.
        """
        return self._add(at, "kill", client)

    def freeze(self, at: float, *, client: int, seconds: float) -> Self:
        """A client pauses for some seconds without noticing."""
        return self._add(at, "freeze", client, seconds)

    def run(self, *, until: float | None = None) -> ScenarioReport:
        """Run the steps, end all faults, and let one client repair once.

        until: when the faults end, in seconds, from the last step to
        86,400; None for one second after the last step.

        Returns a ScenarioReport and raises errors as `Scenario.run` does.
        Servers do not gossip, so `rounds` is 1, for the repair.
        """
        return run_fleet_scenario(
            self._steps,
            seed=self._seed,
            servers=self._servers,
            replicas=self._replicas,
            clients=self._clients,
            loss=self._loss,
            until=until,
        )

    def __repr__(self) -> str:
        sizes = f"seed={self._seed!r}, servers={self._servers!r}, replicas={self._replicas!r}"
        return f"<FleetScenario({sizes}) of {len(self._steps)} steps>"

    def _add(self, *step: object) -> Self:
        self._steps.append(step)
        return self
