"""Published applications pass their own tests with this cache in place of theirs."""

import os
import re
import subprocess
import sys
import uuid
from typing import NamedTuple

import pytest

from support import outside
from support.paths import TESTS
from support.sources import beside, released

pytestmark = pytest.mark.slow


class Application(NamedTuple):
    name: str
    packages: tuple[str, ...]
    settings: str
    command: str
    passed: int
    # Tests that ask which cache it is, and not what it does.
    of_others: frozenset[str] = frozenset()
    # Tests that fail if the process pauses for a moment. They count in a run of their own, on an idle machine.
    timed: tuple[str, ...] = ()


CACHALOT, AXES, REST_FRAMEWORK = [
    Application(
        "django_cachalot",
        (
            "django-cachalot==2.9.1",
            *("django-debug-toolbar", "psycopg", "psycopg-binary", "beautifulsoup4", "soupsieve", "pytz"),
        ),
        "settings",
        "runtests.py",
        171,
        # It warns of each cache that is not on its list.
        frozenset({"test_database_compatibility"}),
        (
            "cachalot.tests.api.APITestCase.test_get_last_invalidation",
            "cachalot.tests.api.APITestCase.test_get_last_invalidation_jinja2",
            "cachalot.tests.api.APITestCase.test_get_last_invalidation_template_tag",
            "cachalot.tests.settings.SettingsTestCase.test_cache_timeout",
        ),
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
        ("djangorestframework==3.18.4", "pytest-django", "dj-database-url"),
        "",
        "-m pytest -p frameworks.django.applications_cases -p no:cacheprovider tests/test_throttling.py",
        29,
    ),
]


def run(
    application: Application, command: str, place: str, monkeypatch: pytest.MonkeyPatch
) -> subprocess.CompletedProcess[str]:
    packages = beside(application.name, *application.packages)
    monkeypatch.syspath_prepend(packages)
    theirs = released(application.name)
    path = [theirs, packages, TESTS, os.environ.get("PYTHONPATH", "")]
    settings = {"DJANGO_SETTINGS_MODULE": "frameworks.django.applications_cases"} if application.settings else {}
    return subprocess.run(
        [sys.executable, *command.split()],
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
        timeout=400,
        check=False,
    )


# They use only Django's cache API, which Django's own tests check on both engines. So the long suites run on one each.
@pytest.mark.parametrize(
    ("application", "place"),
    [
        pytest.param(CACHALOT, "local:", marks=outside.needs("server")),
        (AXES, ""),
        (REST_FRAMEWORK, ""),
        pytest.param(REST_FRAMEWORK, "local:", marks=outside.needs("server")),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_an_application_passes_its_own_tests(
    application: Application, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = run(application, application.command, place, monkeypatch).stdout
    timed = {test.rpartition(".")[2] for test in application.timed}
    failed = set(re.findall(r"^(?:FAIL|ERROR): (\w+)", output, re.MULTILINE)) - timed
    ran, left_out = (sum(map(int, re.findall(what, output))) for what in (r"Ran (\d+) tests", r"skipped=(\d+)"))
    ran = ran or sum(map(int, re.findall(r"(\d+) passed", output)))
    hits = re.findall(r"(\d+) hits", output)
    assert failed == application.of_others, output[-5000:]
    assert ran - left_out - len(failed) - len(timed) >= application.passed
    assert int(hits[-1]) > 0


@pytest.mark.timing(alone=True)
def test_cachalot_passes_its_own_timed_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    done = run(CACHALOT, f"-m django test {' '.join(CACHALOT.timed)}", "", monkeypatch)
    assert done.returncode == 0, done.stdout[-5000:]
    assert re.search(rf"^Ran {len(CACHALOT.timed)} tests .*\n\nOK$", done.stdout, re.MULTILINE)
