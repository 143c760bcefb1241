"""The settings of a published application, with this cache in place of theirs.

SETTINGS=<their module> LOCATION=..  python -m django test --settings=frameworks.django.applications_cases
LOCATION=..  python -m pytest -p frameworks.django.applications_cases    where they use Django's default settings
"""

import atexit
import importlib
import os

from django.conf import global_settings
from django.core.cache import caches

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}

if theirs := os.environ.get("SETTINGS"):
    vars().update({name: value for name, value in vars(importlib.import_module(theirs)).items() if name.isupper()})

# Some want a second one.
CACHES = {
    name: {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": os.environ["LOCATION"] + name}
    for name in ("default", "second")
}
global_settings.CACHES = CACHES
# Some name servers that are not here.
DATABASES = {"default": SQLITE, "second": dict(SQLITE)}


@atexit.register
def _tell() -> None:
    print(f"{caches['default']._shared.cache().stats().hits} hits")
