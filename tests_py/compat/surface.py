"""Describes the public surface of the installed build: Python names, the command line, routes and metrics.

`record.py` stores the description of a release; `test_surface.py` compares the current build with it.
"""

import argparse
import ast
import contextlib
import importlib
import importlib.metadata
import inspect
import json
import pkgutil
import re
import urllib.error
import urllib.request
from unittest import mock

import distributed_consistent_cache as package
from distributed_consistent_cache import Cache
from distributed_consistent_cache.__main__ import main

# Their module is private, but `memoize` returns them and the reference documents them.
_MEMOIZE_CLASSES = ("Memoized", "MemoizedCoroutine", "BoundMemoized", "MemoizeInfo")
_PROTOCOL_METHOD = re.compile(
    r"__(a?enter|a?exit|a?iter|a?next|call|len|bool|contains|(get|set|del)item|class_getitem)__"
)
_ROUTES = ("/", "/healthz", "/metrics", "/api/stats.json", "/api/ring.json", "/api/explain.json?key=key")
# Labels whose values depend on the deployment. Dashboards and alerts select by the values of the others.
_FREE_LABELS = {"node", "version", "le", "cache"}


def record():
    """Return all of the description."""
    surface = {"python": python_names(), "entry points": entry_points(), "commands": commands()}
    surface["http in process"] = http_in_process()
    if hasattr(Cache, "connect"):
        surface |= {"http on servers": http_on_servers(), "opentelemetry": opentelemetry()}
    return surface


def python_names():
    """Return {module: {name: description}}. A member of a class is named `Class.member`."""
    found = [module.name for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")]
    public = [name for name in found if "._" not in name or name.endswith(".__main__")]
    modules = {}
    for module in map(importlib.import_module, [package.__name__, *public]):
        modules[module.__name__] = _described(module, getattr(module, "__all__", None) or _defined_in(module))
    if (name := f"{package.__name__}._memoize") in found:
        described = _described(importlib.import_module(name), _MEMOIZE_CLASSES)
        modules[name] = {path: text for path, text in described.items() if not path.endswith("()")}
    return modules


def _defined_in(module):
    """Return the public names that a module defines, without those that it only imports."""
    imports = [node for node in ast.walk(ast.parse(inspect.getsource(module))) if isinstance(node, ast.alias)]
    imported = {(alias.asname or alias.name).partition(".")[0] for alias in imports}
    names = [name for name in vars(module) if not name.startswith("_") and name not in imported]
    return [name for name in names if not inspect.ismodule(getattr(module, name))]


def _described(module, names):
    paths = []
    for name in sorted(names):
        paths.append(name)
        if inspect.isclass(value := getattr(module, name)) and _is_ours(value):
            members = {member for base in value.__mro__ if _is_ours(base) for member in vars(base)}
            if members & {"__init__", "__new__"}:
                paths.append(f"{name}()")
            public = (member for member in members if not member.startswith("_") or _PROTOCOL_METHOD.fullmatch(member))
            paths += (f"{name}.{member}" for member in sorted(public))
    return {path: describe(module, path) for path in paths}


def _is_ours(cls):
    return cls.__module__.startswith(package.__name__)


def describe(module, path):
    """Return `class(bases)`, `def(parameters)`, `async def(parameters)`, `callable` or `attribute`; None if missing.

    The path `Class()` stands for the constructor.
    """
    owner, value = None, module
    for name in path.removesuffix("()").split("."):
        if not hasattr(value, name):
            return None
        owner, value = value, getattr(value, name)
    if inspect.isclass(value) and not path.endswith("()"):
        bases = {base.__name__ for base in value.__mro__[1:-1]} - {"Generic", "Protocol"}
        return f"class({', '.join(sorted(base for base in bases if not base.startswith('_')))})"
    if _PROTOCOL_METHOD.fullmatch(name):
        return "callable"
    stored = inspect.getattr_static(owner, name, None)
    if not (inspect.isclass(value) or inspect.isroutine(value)) or not callable(value):
        return "attribute"
    try:
        parameters = list(inspect.signature(value).parameters.values())
    except ValueError:
        return "callable"
    is_unbound = inspect.isfunction(stored) or (inspect.ismethoddescriptor(value) and stored is value)
    if inspect.isclass(owner) and is_unbound and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    plain = [item.replace(annotation=item.empty, default=_literal(item.default)) for item in parameters]
    keyword = "async def" if inspect.iscoroutinefunction(value) else "def"
    return keyword + str(inspect.Signature(plain)).replace("=Ellipsis", "=...")


def _literal(default):
    """Return a default if Python source can spell it, else `...`."""
    with contextlib.suppress(ValueError, SyntaxError):
        return ast.literal_eval(repr(default))
    return default if default is inspect.Parameter.empty else ...


def entry_points():
    points = importlib.metadata.distribution(package.__name__).entry_points
    return sorted(f"{point.group}: {point.name} = {point.value}" for point in points)


def commands():
    """Return {command: {flag or position: description}}, from the parser that `dccache` uses."""
    with (
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=SystemExit) as parse,
        contextlib.suppress(SystemExit),
    ):
        main([])
    return dict(_commands("dccache", parse.call_args.args[0]))


def _commands(command, parser):
    arguments, positions = {}, 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from _commands(f"{command} {name}", inner)
            continue
        described = {"values": 1 if action.nargs is None else action.nargs}
        if action.required:
            described["required"] = True
        if action.choices is not None:
            described["choices"] = sorted(map(str, action.choices))
        if action.nargs != 0 and action.default is not None:
            described["default"] = str(action.default)
        positions += not action.option_strings
        arguments |= dict.fromkeys(action.option_strings or [f"argument {positions}"], described)
    yield command, arguments


def http_in_process():
    with Cache(3, 2, gossip_interval=None) as cache:
        return _http(cache)


def http_on_servers():
    from . import server_dump

    with server_dump.running(2) as started, server_dump.connect(started) as cache:
        return _http(cache)


def _http(cache):
    """Return one line for each route, JSON field, metric and label."""
    cache.put("key", "value")
    cache.get("key")
    # Counts the keys now: the server omits their metrics when counting takes too long.
    cache.metrics()
    lines, opener = set(), urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with cache.serve() as server:
        for route in _ROUTES:
            try:
                response = opener.open(server.url.rstrip("/") + route, timeout=30)
            except urllib.error.HTTPError as error:
                error.close()
                continue
            with response:
                kind, body = response.headers.get_content_type(), response.read().decode()
            path = route.partition("?")[0]
            lines.add(f"route {route} {kind}")
            if kind == "application/json":
                lines.update(f"field {path} {field}" for field in _fields(json.loads(body)))
            elif path == "/metrics":
                lines.update(_metrics(body))
    return sorted(lines)


def _fields(value, path=""):
    if isinstance(value, dict):
        for name, inner in value.items():
            yield f"{path}.{name}"
            yield from _fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from _fields(inner, f"{path}[]")


def _metrics(text):
    for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", text):
        yield f"metric {name} {kind}"
    for name, labels in re.findall(r"(?m)^(\w+)\{(.*)\}", text):
        for label, value in re.findall(r'(\w+)="([^"]*)"', labels):
            yield f"label {name} {label}" + ("" if label in _FREE_LABELS else f"={value}")


def opentelemetry():
    """Return one line for each instrument and attribute."""
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import InMemoryMetricReader

    from distributed_consistent_cache import otel

    reader, lines = InMemoryMetricReader(), set()
    provider = MeterProvider([reader])
    with Cache(1) as cache:
        otel.instrument(cache, meter_provider=provider)
        for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics:
            lines.add(f"metric {metric.name} {metric.unit}")
            for point in metric.data.data_points:
                lines.update(f"attribute {metric.name} {name}={value}" for name, value in point.attributes.items())
    provider.shutdown()
    return sorted(lines)
