"""All scenarios by name. Each starts its own servers, takes `Settings`, and returns a `Report`."""

from faults.scenarios import failover, fleet, get_then_set, invalidation, site

SCENARIOS = invalidation.SCENARIOS | get_then_set.SCENARIOS | failover.SCENARIOS | fleet.SCENARIOS | site.SCENARIOS
