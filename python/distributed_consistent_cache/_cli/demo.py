r"""The `demo` command: runs the cache on real input, and checks every claim before it prints it.

It caches an index of Python's standard library: for each path, what the module defines. The file's modification time is
the timestamp of its entry:

    file modified at 10:00 --get--> miss, or an older entry ---> parse, put(path, index, 10:00)
                                \--> entry from 10:00        ---> hit: no parsing

It never writes to the standard library; it modifies copies in a temporary folder. `demo_servers` and `demo_cluster` run
the same index on real servers. `demo_threads` and `demo_full_nodes` have the parts with threads and full nodes.
"""

import argparse
import ast
import os
import pickle
import platform
import sys
import sysconfig
import tempfile
import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, TypeAlias

from .._base import text as _text
from .._core import Cache, NodeStatus
from . import demo_cluster, demo_full_nodes, demo_servers, demo_threads
from .progress import Progress

HELP: Final = "index Python's standard library in a cache while nodes and servers fail"

NODES: Final = 5
REPLICAS: Final = 3
# About three times what a node needs, even while another node is down, so that nothing is evicted.
NODE_CAPACITY: Final = "4MiB"
FAILING_NODE: Final = 2
# Too small for the index of even a library without its tests.
SMALL_CAPACITY: Final = "64KiB"
TOUCHED_FILES: Final = 100
TOUCHED_FUNCTION: Final = "touched_by_the_demo"
# Installed packages are not part of the standard library.
FOREIGN_FOLDERS: Final = {"site-packages", "dist-packages"}

# Index: what a module defines. Known: the expected result of `get` for each key.
Index: TypeAlias = dict[str, Any]
Known: TypeAlias = Mapping[str, tuple[Index, int]]


class ClaimError(Exception):
    """A claim that the demo makes about the cache is false."""


@dataclass(frozen=True)
class Module:
    """A source file: its cache key and its path."""

    key: str
    path: Path

    def timestamp(self) -> int:
        """Return the modification time, in microseconds since 1970."""
        return max(0, self.path.stat().st_mtime_ns // 1000)


@dataclass(frozen=True)
class Pass:
    """The result of looking up every module once."""

    known: dict[str, tuple[Index, int]]
    hits: int
    seconds: float


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Describe the exit codes. The command has no options."""
    parser.epilog = "Exit code: 0 if every check passes, 1 if one fails, 130 if interrupted."


def run(_: argparse.Namespace) -> int:
    """Run the demo. Returns 1 if a claim is false."""
    try:
        # Background gossip is off, so that nodes synchronize only where the demo shows and times it.
        with (
            Cache(NODES, REPLICAS, NODE_CAPACITY, gossip_interval=None) as cache,
            tempfile.TemporaryDirectory(prefix="dccache-demo-") as folder,
        ):
            _Demo(cache, Path(folder)).run()
    except ClaimError as error:
        sys.stdout.flush()
        print(f"CLAIM FAILED: {error}", file=sys.stderr)
        return 1
    return 0


class _Demo:
    """The steps of the demo."""

    def __init__(self, cache: Cache, folder: Path) -> None:
        self.cache = cache
        self.folder = folder
        self.claims = 0

    def run(self) -> None:
        """Run all steps in order."""
        modules = standard_library()
        self.claim(bool(modules), "the source of Python's standard library is on this machine", quiet=True)
        print(f"An index of the standard library of Python {platform.python_version()}: {len(modules):,} source files.")
        print(f"A cache of {NODES} nodes of {NODE_CAPACITY}, with {REPLICAS} replicas of every entry.")

        cold = self.fill(modules)
        self.fail(modules, cold.known)
        modules, known = self.touch(modules, cold.known)
        self.recover(modules, known)
        self.check_nodes()
        self.remove(known)
        self.evict(known)
        heading(f"Copies of the index overfill nodes of {demo_full_nodes.NODE_CAPACITY}, also during faults")
        demo_full_nodes.show(known, self.claim)
        self.compress(modules)

        heading(f"{demo_threads.THREADS:,} threads share one cache while its nodes fail")
        demo_threads.show_failures(self.claim)
        heading("A long call releases the GIL")
        demo_threads.show_long_call(self.claim)

        heading("A fleet of three servers, shared by four processes")
        demo_servers.tell(known, self.folder, self.claim)
        heading("A Cluster of three shards loses a primary")
        demo_cluster.show(known, self.folder, self.claim)

        print(f"\nAll {self.claims} checks passed.")
        demo_servers.print_left_out()

    def fill(self, modules: Sequence[Module]) -> Pass:
        """Parse every module into the cache, then read them all back."""
        heading("Cold pass: the cache is empty, so every file is read and parsed")
        cold = self.look_up(modules, "cold pass")

        unparsed = sum("error" in index for index, _ in cold.known.values())
        if unparsed:
            print(f"  {unparsed} files are not valid Python (test data): their index holds the error.")
        pickled = sum(len(pickle.dumps(index, protocol=5)) for index, _ in cold.known.values())
        print(f"  The indexes take {_text.size(pickled)} pickled, before replication.")

        self.claim(cold.hits == 0, "every module was a miss")
        self.claim(len(self.cache) == len(modules), "every module is in the cache now")

        heading("Warm pass: every file is looked up again")
        warm = self.look_up(modules, "warm pass")
        self.claim(warm.hits == len(modules), "every module was a hit")
        self.claim(warm.known == cold.known, "every index was read back unchanged")
        print(f"  The warm pass was {cold.seconds / warm.seconds:,.0f} times as fast as the cold one.")
        return cold

    def fail(self, modules: Sequence[Module], known: Known) -> None:
        """Fail a node and drop its memory, which loses one replica of many entries."""
        heading(f"Node {FAILING_NODE} fails and loses its memory")
        held = self.status(FAILING_NODE).entries
        self.cache.fail_node(FAILING_NODE)
        print(f"  It held {held:,} entries. Its state is now {self.status(FAILING_NODE).state!r}.")
        self.claim(self.status(FAILING_NODE).state == "failed", "the cache reports the node as failed")

        found = self.look_up(modules, "with a node down")
        self.claim(found.hits == len(modules) and found.known == known, "no entry is lost: every module was a hit")

        self.sync()
        self.claim_replicas(known, f"the other nodes took over: {REPLICAS} replicas of every entry again")

    def touch(self, modules: Sequence[Module], known: Known) -> tuple[list[Module], Known]:
        """Modify copies of some files. The newer index must win, and a late write of the older one must be rejected."""
        parsed = [module for module in modules if "error" not in known[module.key][0]]
        step = max(1, len(parsed) // TOUCHED_FILES)
        touched = {module.key: self.modified_copy(module) for module in parsed[::step][:TOUCHED_FILES]}
        heading(f"{len(touched)} files are modified (copies of them, in a temporary folder)")
        modules = [touched.get(module.key, module) for module in modules]

        updated = self.look_up(modules, "after the change")
        self.claim(updated.hits == len(modules) - len(touched), "only the modified files were parsed again")
        self.claim(
            all(TOUCHED_FUNCTION in updated.known[key][0]["functions"] for key in touched),
            "the new indexes have the function that was added",
        )

        late = [self.cache.put(key, *known[key]) for key in touched]
        self.claim(not any(late), f"{len(late)} late writes of the older version were all rejected")
        self.claim(
            all(self.cache.get(key) == updated.known[key] for key in touched), "reads still return the newer version"
        )
        return modules, updated.known

    def recover(self, modules: Sequence[Module], known: Known) -> None:
        """Recover the node with empty memory, and let it resynchronize."""
        heading(f"Node {FAILING_NODE} recovers with empty memory")
        started = time.perf_counter()
        self.cache.recover_node(FAILING_NODE)
        seconds = time.perf_counter() - started
        print(
            f"  It recovered in {_text.duration(seconds)} and pulled"
            f" {self.status(FAILING_NODE).entries:,} entries from the others."
        )

        self.sync()
        owned = [key for key in known if FAILING_NODE in self.cache.owners(key)]
        node = self.cache.node(FAILING_NODE)
        self.claim(bool(owned), f"it holds a replica of {len(owned):,} modules")
        self.claim(
            all(node.get(key) == known[key] for key in owned),
            "read directly, it has the newest version of each",
        )
        self.claim_replicas(known, f"all {REPLICAS} replicas of every module agree")

        found = self.look_up(modules, "after the recovery")
        self.claim(found.hits == len(modules) and found.known == known, "every module was a hit, in its newest version")

    def check_nodes(self) -> None:
        """Print and check the final state of the nodes."""
        heading("The nodes")
        nodes = self.cache.nodes()
        print(indented(nodes_table(nodes)))
        self.claim(all(node.state == "live" for node in nodes), "all nodes are live")
        self.claim(all(node.evictions == 0 for node in nodes), "nothing was evicted")
        self.claim(all(node.bytes_used <= node.bytes_max for node in nodes), "no node is above its capacity")

    def remove(self, known: Known) -> None:
        """Remove an entry. Its tombstone must reject a late write, and admit a newer one."""
        # The newest, because a file's time may be 0, and no timestamp is lower.
        key, (index, timestamp) = max(known.items(), key=lambda item: item[1][1])
        heading("An entry is removed")

        self.claim(not self.cache.remove(key, timestamp - 1), "a remove with an older timestamp is rejected")
        self.claim(self.cache.remove(key, timestamp + 1), "a remove with a newer timestamp succeeds")
        self.claim(self.cache.get(key) == (None, -1), "get now returns (None, -1)")
        self.claim(not self.cache.put(key, index, timestamp), "a late write of the removed version is rejected")
        self.claim(self.cache.put(key, index, timestamp + 2), "a newer write is stored")

    def evict(self, known: Known) -> None:
        """Overfill a small node while one entry is in use."""
        heading(f"The index is copied to one node of {SMALL_CAPACITY}, which is too small")
        # Small entries, so that none takes most of the node.
        entries = [(key, entry) for key, entry in known.items() if len(pickle.dumps(entry)) < 4096]
        (used, _), (unused, _), *_ = entries

        with Cache(1, 1, SMALL_CAPACITY) as small:
            while not small.stats().evictions:
                for key, (index, timestamp) in entries:
                    small.put(key, index, timestamp)
                    small.get(used)
                # A library may be so small that it fits.
                entries = [(f"{key}+", entry) for key, entry in entries]

            (node,) = small.nodes()
            print(f"  It keeps {node.entries:,} entries, and has evicted {node.evictions:,}.")
            self.claim(small.get(unused) == (None, -1), "the least recently used entry was evicted")
            self.claim(small.get(used) == known[used], "an older entry that was read all along is still there")
            self.claim(node.bytes_used <= node.bytes_max, "the node stayed within its capacity")

    def compress(self, modules: Sequence[Module]) -> None:
        """Store the text of some files, which compresses well."""
        sources = {module.key: module.path.read_bytes() for module in modules[:: len(modules) // 50 or 1]}
        heading(f"The source text of {len(sources)} modules is stored, with compression")

        with Cache(1, 1, "64MiB", compression="zstd") as cache:
            cache.put_many(sources)
            stats = cache.value_stats()
            print(f"  zstd made {_text.size(stats.bytes_out)} of {_text.size(stats.bytes_in)}.")
            self.claim(stats.ratio > 1, f"the compression ratio is {stats.ratio:.1f}")
            self.claim(
                all(cache.get(key)[0] == source for key, source in sources.items()),
                "every text was read back unchanged",
            )

    def look_up(self, modules: Sequence[Module], label: str) -> Pass:
        """Get the index of every module: from the cache if the file is unchanged, or else parse and store it."""
        known = {}
        hits = 0
        started = time.perf_counter()

        with Progress(f"  {label}", len(modules)) as progress:
            for module in modules:
                modified = module.timestamp()
                index, timestamp = self.cache.get(module.key)
                if timestamp >= modified:
                    hits += 1
                else:
                    index = describe(module.path.read_bytes())
                    timestamp = modified
                    self.cache.put(module.key, index, timestamp)
                known[module.key] = (index, timestamp)
                progress.step()
            seconds = time.perf_counter() - started
            progress.note = f"{hits:,} hits ({_text.percent(hits, len(modules))})"
        return Pass(known, hits, seconds)

    def modified_copy(self, module: Module) -> Module:
        """Return a newer copy of a module, with one more function."""
        path = self.folder / module.key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(module.path.read_bytes() + f"\n\ndef {TOUCHED_FUNCTION}(): pass\n".encode())

        # At least a second newer, even if the original's modification time is ahead of this machine's clock.
        modified_ns = max(time.time_ns(), module.path.stat().st_mtime_ns + 1_000_000_000)
        os.utime(path, ns=(modified_ns, modified_ns))
        return replace(module, path=path)

    def sync(self) -> None:
        """Synchronize the nodes and print the cost."""
        report = self.cache.sync()
        rounds = "round" if report.rounds == 1 else "rounds"
        print(
            f"  sync: {report.items:,} items, {_text.size(report.bytes)} in {report.rounds} {rounds},"
            f" {_text.duration(report.seconds)}"
        )
        self.claim(report.converged, "the nodes have converged")

    def status(self, node: int) -> NodeStatus:
        """Return the status of one node."""
        return next(status for status in self.cache.nodes() if status.id == node)

    def claim_replicas(self, known: Known, text: str) -> None:
        """Check every replica of every module separately."""
        owners = {key: set(self.cache.owners(key)) for key in known}
        self.claim(
            all(
                len(owners[key]) == REPLICAS and all(self.cache.node(owner).get(key) == entry for owner in owners[key])
                for key, entry in known.items()
            ),
            text,
        )

    def claim(self, holds: bool, text: str, *, quiet: bool = False) -> None:
        """Print a claim if it holds. Raises ClaimError otherwise."""
        if not holds:
            raise ClaimError(text)
        if not quiet:
            self.claims += 1
            print(f"  ok: {text}")


def standard_library() -> list[Module]:
    """Return every source file of the standard library, including its tests, sorted by path."""
    root = Path(sysconfig.get_path("stdlib"))
    files = (path.relative_to(root) for path in sorted(root.rglob("*.py")))
    return [
        Module(path.as_posix(), root / path)
        for path in files
        if FOREIGN_FOLDERS.isdisjoint(path.parts) and (root / path).is_file()
    ]


def describe(source: bytes) -> Index:
    """Return a module's top-level definitions, or the error if the source is not valid Python."""
    lines = source.count(b"\n")
    try:
        with warnings.catch_warnings(action="ignore"):  # warnings about the parsed source are irrelevant here
            tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError) as error:
        return {"error": str(error), "lines": lines}

    classes = [node for node in tree.body if isinstance(node, ast.ClassDef)]
    return {
        "functions": _functions(tree.body),
        "classes": {node.name: _functions(node.body) for node in classes},
        "constants": [name for name in _assigned(tree.body) if name.isupper()],
        "lines": lines,
        "doc": (ast.get_docstring(tree) or "").partition("\n")[0],
    }


def _functions(body: Iterable[ast.stmt]) -> list[str]:
    return [node.name for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]


def _assigned(body: Iterable[ast.stmt]) -> list[str]:
    targets: list[ast.expr] = []
    for node in body:
        if isinstance(node, ast.Assign):
            targets += node.targets
        elif isinstance(node, ast.AnnAssign):
            targets.append(node.target)
    return [target.id for target in targets if isinstance(target, ast.Name)]


def nodes_table(nodes: Iterable[NodeStatus]) -> str:
    """Return a table with the state and memory use of each node."""
    headers = ["node", "state", "entries", "used", "capacity", "full", "evictions"]
    rows = [
        [
            str(node.id),
            node.state,
            f"{node.entries:,}",
            _text.size(node.bytes_used),
            _text.size(node.bytes_max),
            _text.percent(node.bytes_used, node.bytes_max),
            f"{node.evictions:,}",
        ]
        for node in nodes
    ]
    return _text.table(headers, rows, left=2)


def indented(text: str) -> str:
    """Indent every line by two columns."""
    return "\n".join(f"  {line}" for line in text.splitlines())


def heading(text: str) -> None:
    """Print the title of a step."""
    print(f"\n{text}", flush=True)
