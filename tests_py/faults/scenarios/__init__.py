"""All scenarios by name. Each starts its own servers, takes `Settings`, and returns a `Report`."""

from faults.scenarios import failover, fleet, invalidation, site

SCENARIOS = invalidation.SCENARIOS | failover.SCENARIOS | fleet.SCENARIOS | site.SCENARIOS
