"""Makes this package a Django app, which only its management commands need."""

from django.apps import AppConfig


class CacheConfig(AppConfig):
    """The app of `manage.py dccache_report` and `manage.py dccache_migrate`."""

    name = "distributed_consistent_cache.contrib.django"
    label = "dccache"
