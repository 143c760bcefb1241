"""Runs the load scenarios and prints what they measured. In `tests_py`, on a quiet machine: `python -m deployment`."""

import argparse
import gc
import logging
from functools import partial

from deployment import scenarios

SCENARIOS = {
    "resharding": scenarios.resharding,
    "cluster-kill": partial(scenarios.cluster_failover, "kill"),
    "cluster-kill-full-coverage": partial(scenarios.cluster_failover, "kill", full_coverage=True),
    "cluster-freeze": partial(scenarios.cluster_failover, "freeze"),
    "cluster-planned": partial(scenarios.cluster_failover, "planned"),
    "sentinel-kill": partial(scenarios.sentinel_failover, "kill"),
    "sentinel-planned": partial(scenarios.sentinel_failover, "planned"),
}


def report(name, result):
    def failures(calls):
        errors = sum(call.error is not None for call in calls)
        return f"{errors} errors, {len(calls) - errors} misses"

    figures = {
        "keys read or written": result.calls,
        "wrong answers": len(result.wrong_answers),
        "worst staleness": f"{result.worst_staleness:.3f} s",
    }
    if result.resumed_after:
        resumed = ", ".join(f"{client} {seconds:.3f} s" for client, seconds in result.resumed_after.items())
        figures |= {"resumed after the promotion": resumed, "failed shard": failures(result.expected_failures)}
    if result.worst_other_latency:
        latency = f"worst latency {1000 * result.worst_other_latency:.1f} ms"
        figures["other shards" if result.resumed_after else "all shards"] = (
            f"{failures(result.other_failures)}, {latency}"
        )
    figures |= {f"{code} redirects": count for code, count in result.redirects.items()}
    print(name, *(f"  {label:<28} {value}" for label, value in figures.items()), sep="\n", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", nargs="*", help=f"any of {', '.join(SCENARIOS)}; all by default")
    parser.add_argument("--rate", type=float, default=2000, help="calls a second of each of the three clients")
    parser.add_argument("--staleness", type=float, default=2.0)
    parser.add_argument("--timeout", type=float, default=0.25)
    options = vars(parser.parse_args())
    names = options.pop("scenario") or SCENARIOS
    if unknown := set(names) - set(SCENARIOS):
        parser.error(f"unknown scenario: {', '.join(sorted(unknown))}")
    for name in names:
        report(name, SCENARIOS[name](**options))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    # Collecting the recorded calls would stop all threads, and show as latency.
    gc.disable()
    main()
