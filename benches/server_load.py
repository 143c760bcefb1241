"""Reads the load counters of a server that a benchmark started."""

from distributed_consistent_cache._cli import loopback


def cpu_seconds(server: loopback.Server) -> float:
    """Return the user and system time that the server has used."""
    fields = dict(line.split(":") for line in server.command("INFO cpu").splitlines() if ":" in line)
    return float(fields["used_cpu_user"]) + float(fields["used_cpu_sys"])
