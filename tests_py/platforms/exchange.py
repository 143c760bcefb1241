"""Checks that two platforms share values, counters, placement and memoized results. Run it in `tests_py`:

    python -m platforms.exchange COMMAND...

The command starts the other platform's Python. Each writes to a server, a fleet and snapshots, and the other reads.
"""

import subprocess
import sys
import tempfile

from support.servers import Server, free_port

from . import samples


def exchange(writer, reader):
    ports = [free_port() for _ in range(3)]
    servers = [Server("--port", str(port)) for port in ports]
    urls = [f"valkey://127.0.0.1:{port}" for port in ports]

    with tempfile.TemporaryDirectory() as folder:
        for python, function in ((writer, "write"), (reader, "read")):
            program = f"import sys, platforms.samples; platforms.samples.{function}(*sys.argv[1:])"
            subprocess.run([*python, "-c", program, folder, *urls], check=True, timeout=600)

    for server in servers:
        server.kill()


if __name__ == "__main__":
    exchange(writer=[sys.executable], reader=sys.argv[1:])
    exchange(writer=sys.argv[1:], reader=[sys.executable])
    print(f"each platform read the other's {len(samples.VALUES)} values, and hit its {len(samples.ARGUMENTS)} calls")
