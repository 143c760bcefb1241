"""Writes the fuzzer's seed corpus (real pickles, requests, replies and snapshots) to `fuzz/corpus/<target>/`.

Needs only Python. Snapshots are written only if the package is installed.
"""

import hashlib
import pickle
import pickletools
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

CORPUS = Path(__file__).parent / "corpus"

VALUES: list[object] = [
    None, True, 0, 255, 65_535, -1, 1 << 31, 1 << 70, 0.5, "", "Ada", "é" * 40, b"", b"x" * 300, bytearray(b"ab"),
    (), (1,), (1, 2), (1, 2, 3), (1, 2, 3, 4), [], [1, "a", None], {}, {"name": "Ada", "age": 36, "scores": [1.0, 2.5]},
    {1, 2}, frozenset({"a"}), [[[[]]]], {"a": {"b": {"c": (1, [2, {3}])}}}, ["same"] * 3, 1j,
    {f"column {number}": number for number in range(20)},
]  # fmt: skip

HOSTS = ["localhost", "localhost:9000", "127.0.0.1:80", "[::1]:80", "192.0.2.1", "evil.example", "localhost:x"]
PATHS = [
    "/", "/metrics", "/healthz", "/api/stats.json", "/api/ring.json", "/api/explain.json",
    "/api/explain.json?key=user%3A1", "/api/explain.json?x=1&key=a+b", "/api/explain.json?key=%ff", "/none",
    "http://localhost/metrics", "*",
]  # fmt: skip


def pickles() -> Iterator[bytes]:
    """Each value in each protocol."""
    for value in VALUES:
        for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
            yield pickle.dumps(value, protocol)
            yield pickletools.optimize(pickle.dumps(value, protocol))


def requests() -> Iterator[bytes]:
    """A byte that selects the server's address, then requests."""
    for host in HOSTS:
        for path in PATHS:
            yield b"\x01" + f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
    one = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
    yield b"\x01" + one * 3
    yield b"\x00" + b"HEAD /metrics HTTP/1.1\r\nHost: anything\r\nAccept: application/openmetrics-text\r\n\r\n"
    yield b"\x01" + b"GET / HTTP/1.0\r\n\r\n"
    yield b"\x01" + b"POST /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\nabc" + one
    in_chunks = b"PUT / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    yield b"\x01" + in_chunks + one
    yield b"\x01" + b"GET / HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n"


def replies() -> Iterator[bytes]:
    """A byte that sets the size of the pieces, then a server's replies."""
    one_of_each = [
        b"+OK\r\n", b"-ERR no\r\n", b":-42\r\n", b"$3\r\nAda\r\n", b"$-1\r\n", b"*-1\r\n", b"_\r\n", b"#t\r\n",
        b",1.5e3\r\n", b",-inf\r\n", b"(3492890328409238509324850943850943825024385\r\n", b"!6\r\nERR no\r\n",
        b"=7\r\ntxt:Ada\r\n",
    ]  # fmt: skip
    yield from (b"\x02" + reply for reply in one_of_each)
    for kind in b"*~>%|":
        yield b"\x05%c%d\r\n" % (kind, len(one_of_each)) + b"".join(one_of_each * 2) + b":1\r\n"
    yield b"\x00" + b"*1\r\n" * 16 + b":1\r\n"
    yield b"\x07%1\r\n$7\r\nversion\r\n$5\r\n9.1.2\r\n>2\r\n+invalidate\r\n*1\r\n$1\r\nk\r\n"


def records() -> Iterator[bytes]:
    """A zero and a record, or the number of a membership record and all but its first line."""
    value, tombstone = (7 << 1).to_bytes(8, "big"), (7 << 1 | 1).to_bytes(8, "big")
    for_ever, digest, written, form = b"\0\0\7" + b"\xff" * 5, b"\1" * 6, (1_800_000_000_000).to_bytes(6, "big"), b"\0"
    yield b"\0\xdc\xc1" + value + for_ever + digest + written + form + b"a value"
    yield b"\0\xdc\xc1" + tombstone + for_ever + b"\xff" * 6 + written + form
    sizes = b"copies 2 partitions 64 remember_ms 3600000\n"
    yield b"\x07" + sizes + b"0.1 stays 1 valkey://a\n1.1 leaves 2 valkey://b\n2.7 joins 1 unix:///c\n"


def snapshots() -> Iterator[bytes]:
    """A byte that selects how the input is read, then a whole file."""
    try:
        from distributed_consistent_cache import Cache
    except ImportError:
        print("snapshots: none, as the package is not installed")
        return
    for compression in (None, "lz4", "zstd"):
        for count in (0, 1, 30):
            cache = Cache(nodes=3, replicas=2, compression=compression)
            for number in range(count):
                cache.put(f"user:{number}", {"name": "Ada " * 40, "number": number}, number)
            if count:
                cache.remove("user:0", 5)
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder) / "cache.snapshot"
                cache.save(path)
                yield b"\x00" + path.read_bytes()
            cache.close()


def write(target: str, inputs: Iterator[bytes]) -> None:
    """Writes each input to its own file, named by the hash of its contents."""
    folder = CORPUS / target
    folder.mkdir(parents=True, exist_ok=True)
    for content in inputs:
        (folder / hashlib.sha256(content).hexdigest()[:16]).write_bytes(content)


if __name__ == "__main__":
    write("pickles", pickles())
    write("values", pickles())
    write("served", requests())
    write("resp", replies())
    write("records", records())
    write("snapshots", snapshots())
    sys.exit(0)
