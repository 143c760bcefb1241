"""The invalidation guarantee for a Django site that fills its keys with `get` and `set`, on servers that are not full.

With `--plain`, the site has `guard_sets=False`.
"""

from functools import partial

from faults.scenarios import invalidation


def run(set_up, faults, settings):
    options = {"workload": "django_rows:DjangoRows", "guard_sets": not settings.is_plain}
    return invalidation.run(set_up, faults, settings, **options)


SCENARIOS = {
    "get-set-calm": partial(run, invalidation.calm, 3),
    "get-set-untracked": partial(run, invalidation.untracked, 3),
    "get-set-stalls": partial(run, invalidation.stalls, 2),
    "get-set-restarts": partial(run, invalidation.restarts, 2),
    "get-set-sentinel": partial(run, *invalidation.LOSSY["lagging-sentinel"]),
    "get-set-cluster": partial(run, *invalidation.LOSSY["lagging-cluster"]),
    "get-set-fleet": partial(run, invalidation.fleet, 2),
}
