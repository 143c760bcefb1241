"""Reads a host's two programs from the systemd units or from compose.yaml."""

import re
import shlex

import yaml

from operations.deploy.machines import DEPLOY, LOOPBACK, Program

ROLES = ("server", "repair")


def host_env(host, password):
    """The variables of host.env, filled in as its comments say."""
    text = (DEPLOY / "host.env").read_text().replace("CHANGE_ME", password)
    variables = dict(re.findall(r"^(\w+)='?(.*?)'?$", text, re.MULTILINE))
    return variables | {"CACHE_HOST": f"{host}.example", "CACHE_ADDRESS": LOOPBACK}


def from_systemd(role, variables):
    unit = (DEPLOY / f"dccache-{role}.service").read_text()
    assert "\nEnvironmentFile=/etc/dccache/host.env\n" in unit

    (command,) = re.findall(r"^ExecStart=(.*)$", unit, re.MULTILINE)
    return Program([_expand(word, variables) for word in shlex.split(command)], variables)


def stop_command(variables):
    """The arguments of `dccache` that systemd runs before it stops the server."""
    (command,) = re.findall(
        r"^ExecStop=.* dccache (.*)$", (DEPLOY / "dccache-server.service").read_text(), re.MULTILINE
    )
    return _expand(command, variables).split()


def compose_service(role):
    return yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"][role]


def from_compose(role, variables):
    service = compose_service(role)
    words = [_expand(word, variables) for word in service["entrypoint"] + service.get("command", [])]
    return Program(words, {name: _expand(value, variables) for name, value in service["environment"].items()})


def _expand(text, variables):
    return re.sub(r"\$\{(\w+)(?::[?-])?\}", lambda name: variables[name[1]], text)
