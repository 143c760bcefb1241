"""All scenarios by name. Each starts its own servers, takes `Settings`, and returns its `Findings`."""

from faults.scenarios import failover, fleet, full_fleet, get_then_set, invalidation, like_redis, site, zones

SCENARIOS = (
    invalidation.SCENARIOS
    | get_then_set.SCENARIOS
    | failover.SCENARIOS
    | fleet.SCENARIOS
    | full_fleet.SCENARIOS
    | zones.SCENARIOS
    | site.SCENARIOS
    | like_redis.SCENARIOS
)
