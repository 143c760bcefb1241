"""Whether the replicas on a local cache's servers are in sync, for `dccache local status`. Changes nothing."""

from typing import Final

from .._core import NoLiveNodeError, _ServerOps, list_caches, look_at_servers

REBALANCING: Final = "rebalancing"
# From worst to best. All but REBALANCING are states of `Cache.servers`.
STATES: Final = ("down", "unheard", "cold", "behind", REBALANCING, "live")


def worst_states(urls: list[str]) -> dict[str, str]:
    """Return the worst state that each server has under any key prefix, by URL."""
    states = dict.fromkeys(urls, "live")
    if len(urls) == 1:
        return states

    try:
        prefixes = list_caches(urls)
    except NoLiveNodeError:
        return dict.fromkeys(urls, "unheard")

    for prefix in prefixes:
        for url, state in _states_under(prefix, urls).items():
            states[url] = min(states[url], state, key=STATES.index)
    return states


def _states_under(prefix: str, urls: list[str]) -> dict[str, str]:
    try:
        cache = look_at_servers(urls, prefix=prefix)
    except NoLiveNodeError:
        # The prefix has no member list yet.
        return dict.fromkeys(urls, "cold")

    with cache:
        joining, leaving = _ServerOps.rebalancing(cache)
        moving = joining + leaving
        return {
            server.address: REBALANCING if server.id in moving and server.state != "down" else server.state
            for server in cache.servers()
            if server.address in urls
        }
