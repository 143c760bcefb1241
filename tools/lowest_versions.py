"""Prints a pin for the lowest version of each package that an extra declares, for `tools/run-tests lowest-versions`."""

import tomllib
from pathlib import Path

# What those versions need in place of the packages of tools/constraints.txt.
COMPANIONS = (
    "werkzeug==2.2.3",
    "opentelemetry-sdk==1.20.0",
    "opentelemetry-semantic-conventions==0.41b0",
    "deprecated==1.2.14",
    "importlib-metadata==6.11.0",
    "valkey==6.1.0",
    "wrapt==1.16.0",
    "zipp==3.17.0",
)

project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
for requirements in project["optional-dependencies"].values():
    for requirement in requirements:
        if ">=" not in requirement:
            raise SystemExit(f"{requirement} has no lowest version, so nothing was tested: add one to pyproject.toml")
        print(requirement.replace(">=", "==", 1))

print(*COMPANIONS, sep="\n")
