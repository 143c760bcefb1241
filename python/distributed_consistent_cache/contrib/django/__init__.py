"""A Django cache backend that can replace Django's Redis backend and django-redis.

CACHES = {"default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": "local://shop"}}
"""

from ._backend import Cache
from ._migration import Migration
from ._tracking import track_transactions

__all__ = ["Cache", "Migration", "track_transactions"]
