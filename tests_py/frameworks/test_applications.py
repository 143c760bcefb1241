"""Published applications pass their own tests with this cache in place of theirs."""

import os
import re
import subprocess
import sys
import uuid
from pathlib import Path
from typing import NamedTuple

import pytest

from frameworks.sources import PLACES, beside, released

pytestmark = pytest.mark.slow


class Application(NamedTuple):
    name: str
    packages: tuple[str, ...]
    settings: str
    command: str
    passed: int
    # Tests that ask which cache it is, and not what it does.
    of_others: frozenset[str] = frozenset()


APPLICATIONS = [
    Application(
        "django_cachalot",
        (
            "django-cachalot==2.9.1",
            *("django-debug-toolbar", "psycopg", "psycopg-binary", "beautifulsoup4", "soupsieve", "pytz"),
        ),
        "settings",
        "runtests.py",
        175,
        # It warns of each cache that is not on its list.
        frozenset({"test_database_compatibility"}),
    ),
    Application(
        "django_axes",
        ("django-axes==9.1.0", "django-ipware", "python-ipware"),
        "tests.settings",
        "-m django test tests -k Cache",
        72,
        # They count what is in a dict of Django's own cache.
        frozenset({"test_reset_on_success_false", "test_reset_on_success_true"}),
    ),
    Application(
        "djangorestframework",
        ("djangorestframework==3.18.3", "pytest-django", "dj-database-url"),
        "",
        "-m pytest -p frameworks.applications_cases -p no:cacheprovider tests/test_throttling.py",
        29,
    ),
]


@PLACES
@pytest.mark.parametrize("application", APPLICATIONS, ids=lambda application: application.name)
def test_an_application_passes_its_own_tests(
    application: Application, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    packages = beside(application.name, *application.packages)
    monkeypatch.syspath_prepend(packages)
    theirs = released(application.name)
    path = [theirs, packages, Path(__file__).parents[1], os.environ.get("PYTHONPATH", "")]
    settings = {"DJANGO_SETTINGS_MODULE": "frameworks.applications_cases"} if application.settings else {}
    run = subprocess.run(
        [sys.executable, *application.command.split()],
        env={
            **os.environ,
            **settings,
            "PYTHONPATH": os.pathsep.join(map(str, path)),
            "SETTINGS": application.settings,
            "LOCATION": f"{place}{uuid.uuid4().hex}",
        },
        cwd=theirs,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=170,
        check=False,
    )
    failed = set(re.findall(r"^(?:FAIL|ERROR): (\w+)", run.stdout, re.MULTILINE))
    ran, left_out = (sum(map(int, re.findall(what, run.stdout))) for what in (r"Ran (\d+) tests", r"skipped=(\d+)"))
    ran = ran or sum(map(int, re.findall(r"(\d+) passed", run.stdout)))
    hits = re.findall(r"(\d+) hits", run.stdout)
    assert failed == application.of_others, run.stdout[-5000:]
    assert ran - left_out - len(failed) >= application.passed
    assert int(hits[-1]) > 0
