"""Makes this package a Django app, which only its management command needs."""

from django.apps import AppConfig


class CacheConfig(AppConfig):
    """The app of `manage.py dccache_report`."""

    name = "distributed_consistent_cache.contrib.django"
    label = "dccache"
