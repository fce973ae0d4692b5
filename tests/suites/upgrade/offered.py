"""Print the public interface of a checkout as YAML. Needs no servers.

    python tests/suites/upgrade/offered.py [PROJECT] > tests/suites/upgrade/offered-COMMIT.yaml

PROJECT defaults to the current directory. Each release has one record in this folder; compare.py compares with it.
The script uses only public entry points (the public modules, the `tiering` command, prefect.yaml), so it works with
every release and internal modules can move freely.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dis
import gc
import importlib
import inspect
import io
import json
import os
import re
import socket
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import yaml

Offer = dict[str, Any]


def signature(function: Callable[..., Any], *, is_method: bool = False) -> str:
    """Format the parameters with their defaults and without types: `async (key, load=None, *, budget=None)`."""
    parameters = list(inspect.signature(function).parameters.values())[is_method:]
    bare = [p.replace(annotation=inspect.Parameter.empty, default=value_of(p.default)) for p in parameters]
    return f"{'async ' if inspect.iscoroutinefunction(function) else ''}{inspect.Signature(bare)}"


def value_of(default: Any) -> Any:
    """Return a stable form of a default: an enum's value, and `...` for a function or a default factory."""
    if inspect.isfunction(default) or repr(default) == "<factory>":
        return ...
    return default.value if isinstance(default, Enum) else default


# The client's store handles have no leading underscore, but are undocumented and therefore internal.
INTERNAL = {"Access": ("cache", "hot", "policies", "trust", "warm", "watch")}


def members(cls: type) -> Offer:
    """Describe the public methods and attributes of a class, including those inherited within this project."""
    found: Offer = {}
    for owner in reversed(cls.__mro__):
        if owner.__module__.split(".")[0] != "tiering":
            continue
        for name, member in vars(owner).items():
            if isinstance(member, staticmethod | classmethod):
                found[name] = signature(getattr(owner, name))
            elif inspect.isfunction(member):
                found[name] = signature(member, is_method=True)
            else:
                found[name] = "attribute"
        if not is_dataclass(owner) and "__init__" in vars(owner):
            steps = dis.get_instructions(owner.__init__)  # type: ignore[misc]
            found |= {str(step.argval): "attribute" for step in steps if step.opname == "STORE_ATTR"}
    found |= {field.name: "attribute" for field in fields(cls)} if is_dataclass(cls) else {}
    internal = INTERNAL.get(cls.__name__, ())
    return {name: member for name, member in found.items() if not name.startswith("_") and name not in internal}


def exported(value: Any) -> Any:
    """Describe one public name: a function, a class with its members, or a constant with its fields."""
    if isinstance(value, type) and issubclass(value, Enum):
        return {"values": {item.name: item.value for item in value}}
    if isinstance(value, type):
        return ({"made": signature(value)} if is_dataclass(value) else {}) | {"members": members(value)}
    if callable(value):
        return signature(value)
    return {field.name: getattr(value, field.name) for field in fields(value)}


def offered_access() -> Offer:
    access = importlib.import_module("tiering.access")
    return {name: exported(getattr(access, name)) for name in access.__all__}


def offered_modules(project: Path) -> Offer:
    """Describe `tiering.model`, the functions of `tiering.settings` and `tiering.embedded.Stack`.

    The submodules of `tiering.model` are undocumented. Their classes are public only if `tiering.model` imports them.
    """
    model, settings = (vars(importlib.import_module(f"tiering.{name}")) for name in ("model", "settings"))
    embedded: Offer = {}
    if (project / "tiering" / "embedded").is_dir():  # the first release has no such package
        stack = importlib.import_module("tiering.embedded").Stack
        embedded["Stack"] = {"made": signature(stack), "members": members(stack)}

    def defined_in(package: str, names: Offer) -> Offer:
        public = {name: value for name, value in names.items() if not name.startswith("_")}
        return {name: value for name, value in public.items() if getattr(value, "__module__", "").startswith(package)}

    constants = {name: value for name, value in model.items() if name.isupper() and isinstance(value, str)}
    functions = {name: one for name, one in defined_in("tiering.settings", settings).items() if inspect.isfunction(one)}
    return {
        "tiering.embedded": embedded,
        "tiering.model": constants | {name: exported(value) for name, value in defined_in("tiering", model).items()},
        "tiering.settings": {name: signature(function) for name, function in functions.items()},
    }


def offered_errors() -> Offer:
    """Describe every exception class: its base classes and its constructor."""
    module = importlib.import_module("tiering.errors")
    found = {name: value for name, value in vars(module).items() if isinstance(value, type)}
    errors = {name: value for name, value in found.items() if issubclass(value, module.TieringError)}
    return {
        name: {"is": [base.__name__ for base in value.__mro__[1:] if base in errors.values()], "made": signature(value)}
        for name, value in errors.items()
    }


def offered_settings() -> Offer:
    module = importlib.import_module("tiering.settings")
    found: Offer = {}
    for name in vars(module).keys() & {"Settings", "RecoverySettings", "RegionSettings"}:
        cls = getattr(module, name)
        prefix = cls.model_config["env_prefix"]
        found[name] = {
            f"{prefix}{field}".upper(): {"required": True} if info.is_required() else {"default": info.default}
            for field, info in cls.model_fields.items()
        }
    return found


def plain(value: Any) -> Any:
    """Convert a value to plain YAML types."""
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, dict):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value if value is None or isinstance(value, bool | int | float | str) else str(value)


def entry_point(project: Path) -> Callable[[list[str]], None]:
    """Return the function that the `tiering` console script calls."""
    scripts = tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    module, _, name = scripts["tiering"].partition(":")
    return getattr(importlib.import_module(module), name)  # type: ignore[no-any-return]


def offered_commands(project: Path) -> Offer:
    from typer import Typer
    from typer.main import get_command

    apps = [value for value in vars(inspect.getmodule(entry_point(project))).values() if isinstance(value, Typer)]
    root = max((get_command(app) for app in apps), key=lambda command: len(getattr(command, "commands", ())))
    return dict(walk_commands(root, ""))


def walk_commands(command: Any, name: str) -> Iterator[tuple[str, Offer]]:
    children = getattr(command, "commands", {})
    for word in sorted([*children, *getattr(children, "older_names", ())]):
        yield from walk_commands(children[word], f"{name} {word}".strip())
    is_callable = not hasattr(command, "commands") or command.invoke_without_command
    if name and is_callable:
        arguments = [p for p in command.params if p.param_type_name == "argument"]
        options = [p for p in command.params if p.param_type_name == "option" and p.name != "help"]
        spelt = {word: taken(option) for option in options for word in (*option.opts, *option.secondary_opts)}
        yield name, {"arguments": [{"name": a.name} | taken(a) for a in arguments], "options": spelt}


def taken(parameter: Any) -> Offer:
    """Describe an option or argument as a caller sees it. Properties that do not apply are omitted."""
    found: Offer = {"flag": True} if getattr(parameter, "is_flag", False) else {}
    found |= {"required": True} if parameter.required else {"default": parameter.default}
    found |= {"repeated": True} if parameter.multiple or parameter.nargs != 1 else {}
    found |= {"variable": parameter.envvar} if parameter.envvar else {}
    kind = parameter.type_descriptor.annotation
    is_choice = isinstance(kind, type) and issubclass(kind, Enum)
    choices = list(kind if is_choice else getattr(kind, "choices", ()))
    return found | ({"choices": choices} if choices else {})


def call(main: Callable[[list[str]], None], arguments: list[str]) -> tuple[int, str]:
    """Run the command in this process; return its exit code and its stdout."""
    out = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(io.StringIO()):
        try:
            main(arguments)
        except SystemExit as ended:
            return int(ended.code or 0), out.getvalue()
    raise AssertionError("the command ended without an exit code")


# Command lines whose exit code depends on neither servers nor settings.
CALLS = ("--help", "plan --no-such-option", "no-such-command", "plan --json", "policies lint none.yaml",
         "stack status --dir nothing", "plan --at yesterday --json")  # fmt: skip


def offered_exit_codes(project: Path) -> Offer:
    """Run each of CALLS without settings. With --json, also record the keys of the error document."""
    main = entry_point(project)
    found: Offer = {}
    with bare_directory():
        for line in CALLS:
            code, out = call(main, line.split())
            found[line] = {"code": code} | ({"error": sorted(json.loads(out)["error"])} if "--json" in line else {})
    return found


@contextlib.contextmanager
def bare_directory() -> Iterator[Path]:
    """Run in an empty working directory, without `TIERING_*` variables."""
    kept = dict(os.environ)
    before = Path.cwd()
    with tempfile.TemporaryDirectory() as name:
        for variable in [variable for variable in kept if variable.startswith("TIERING_")]:
            del os.environ[variable]
        os.chdir(name)
        try:
            yield Path(name)
        finally:
            os.chdir(before)
            os.environ.update(kept)


def offered_deployments(project: Path) -> Offer:
    document = yaml.safe_load((project / "prefect.yaml").read_text(encoding="utf-8"))
    found: Offer = {}
    for entry in document["deployments"]:
        name = f"{flow_of(entry['entrypoint']).name}/{entry['name']}"
        slugs = sorted(schedule["slug"] for schedule in entry["schedules"])
        found[name] = {"entrypoint": entry["entrypoint"], "parameters": entry["parameters"], "schedules": slugs}
    return found


def flow_of(entrypoint: str) -> Any:
    module, _, name = entrypoint.rpartition(".")
    return getattr(importlib.import_module(module), name)


def offered_flows(project: Path) -> Offer:
    from prefect import Flow

    found: Offer = {}
    for path in sorted((project / "flows").glob("[a-z]*.py")):
        module = importlib.import_module(f"flows.{path.stem}")
        flows = {name: value for name, value in vars(module).items() if isinstance(value, Flow)}
        mine = {name: flow for name, flow in flows.items() if flow.fn.__module__ == module.__name__}
        found |= {f"{module.__name__}.{name}": signature(flow.fn) for name, flow in mine.items()}
    return found


def offered_metrics(project: Path) -> Offer:
    """List the client's metrics. The client can be opened while all of its servers are unreachable."""
    from prometheus_client import CollectorRegistry

    from tiering.access import open_access
    from tiering.settings import Settings

    async def fill(settings: Settings, registry: CollectorRegistry) -> None:
        async with open_access(settings, registry=registry, drain_seconds=0.0):
            pass

    registry = CollectorRegistry()
    with socket.socket() as nobody, bare_directory() as directory:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused at once
        place = f"127.0.0.1:{nobody.getsockname()[1]}"
        url = f"postgresql://nobody:none@{place}/none"
        settings = Settings(  # type: ignore[call-arg]
            hot_pg_url=url, warm_pg_url=url, s3_url=f"http://{place}", s3_access_key="none", s3_secret_key="none",
            policies=project / "deployments/policies.yaml", journal_dir=directory / "journal",
        )  # fmt: skip
        asyncio.run(fill(settings, registry))
    labels = {
        name: sorted(getattr(collector, "_labelnames", ()))
        for collector, names in registry._collector_to_names.items()
        for name in names
    }
    return {family.name: {"type": family.type, "labels": labels.get(family.name, [])} for family in registry.collect()}


def offered_monitoring(project: Path) -> Offer:
    """List the alert rules, and the monitor's metrics that the dashboard queries. The first release has neither."""
    main = entry_point(project)
    with bare_directory():
        (code, rules), (_, dashboard) = (call(main, ["alerts", word]) for word in ("rules", "dashboard"))
    if code != 0:
        return {}
    alerts = [rule for group in yaml.safe_load(rules)["groups"] for rule in group["rules"]]
    return {
        "alerts": {rule["alert"]: {key: rule.get(key) for key in ("expr", "for", "labels")} for rule in alerts},
        "metrics": sorted(set(re.findall(r"\btiering_\w+", dashboard))),
    }


# A policy file with a dataset of each form. POLICY_KEYS gives the default and one other value for each key.
POLICY_FILE = {
    "news_data": {"retention": "10y"},
    "social_data": {"retention": "10y"},
    "datasets": {
        "bars": {"class": "news_data", "time_column": "ts", "key": ["ts", "symbol"], "unit": "1d"},
        "notes": {"class": "social_data", "time_column": "ts", "key": ["ts", "_id"], "unit": "1d", "hot": "mongodb",
                  "warm": "mongodb"},
        "charts": {"class": "social_data", "time_column": "ts", "key": ["ts", "key"], "unit": "1mo", "hot": "s3",
                   "warm": "s3", "prefix": "charts/"},
    },
}  # fmt: skip
POLICY_KEYS = {
    "market_data": (None, "7d/2y/7d/10y"),
    "news_data.hot_to_warm": ("never", "7d"),
    "news_data.compression": ("never", "7d"),
    "news_data.warm_to_cold": ("never", "6m"),
    "news_data.retention": (None, "5y"),
    "sweep.undo_window": ("1d", "2d"),
    "sweep.grace": ("1d", "2d"),
    "placement.shift_max": (0.5, 0.25),
    "placement.residency": ("1d", "2d"),
    "prices": (None, {"currency": "EUR", "put_thousand": 1, "get_thousand": 1, "gib_month": {"GLACIER_IR": 1}}),
    "datasets.bars.hot": ("postgresql", None),
    "datasets.bars.warm": ("postgresql", None),
    "datasets.bars.fingerprint": ([], ["price"]),
    "datasets.bars.suite": ("default", "market_bars"),
    "datasets.bars.sort": ([], ["symbol", "ts"]),
    "datasets.bars.overrides": ({}, {"retention": "50y"}),
    "datasets.bars.state": ("moves", "declared"),
    "datasets.bars.subject": (None, "user_id"),
    "datasets.bars.lock": (False, True),
    "datasets.bars.importance": ("important", "critical"),
    "datasets.bars.storage": ({}, {"STANDARD_IA": "1mo", "GLACIER_IR": "6mo", "DEEP_ARCHIVE": "2y"}),
    "datasets.bars.wait_for_backup": (False, True),
    "datasets.notes.fields": ({}, {"a": "text", "b": "double", "c": "long", "d": "bool", "e": "date", "f": "uuid",
                                   "g": {"path": "in.side", "type": "json"}}),
    "datasets.charts.prefix": (None, "files/charts/"),
}  # fmt: skip
# Sections that the first release lacks, with all of their keys. They are not part of the version hash.
SCALED = {"scale_out": 0.9, "scale_in": 0.1, "min_nodes": 3, "max_nodes": 4}
POLICY_SECTIONS = {
    "regions": {"primary": "a", "backups": ["b", "c"], "witness": "c", "lag": "9s", "failover": "1min",
                "decide": "person"},
    "auto_scaling": {"redis_cluster": SCALED, "postgresql_replicas": SCALED | {"min_nodes": 1}},
}  # fmt: skip


def offered_policy_keys(project: Path) -> Offer:
    """Probe the policy keys with `tiering policies lint`, which prints a hash of the parsed file as its version.

    A key exists if another value is accepted, and is `read` if that value changes the hash. Its default is the value
    that leaves the hash unchanged. Also record the ages and the hash of the first release's file (policies.yaml in this
    folder): the ledger and saved plans store that hash.
    """
    main = entry_point(project)
    shipped = Path(__file__).with_name("policies.yaml").read_text(encoding="utf-8")

    def lint(text: str) -> Offer:
        Path("p.yaml").write_text(text, encoding="utf-8")
        code, out = call(main, ["policies", "lint", "p.yaml", "--json"])
        return dict(json.loads(out)) if code == 0 else {}

    def version(path: str, value: Any) -> str:
        document = copy.deepcopy(POLICY_FILE)
        place: Any = document
        *above, last = path.split(".")
        for key in above:
            place = place.setdefault(key, {})
        place[last] = value
        return str(lint(yaml.safe_dump(document, sort_keys=False)).get("version", ""))

    found: Offer = {}
    with bare_directory():
        without = lint(yaml.safe_dump(POLICY_FILE))["version"]
        for path, (default, other) in POLICY_KEYS.items():
            known = {"default": default} if default is not None and version(path, default) == without else {}
            changed = version(path, other) if other is not None else ""
            found |= (
                {path: known | ({"read": True} if changed not in ("", without) else {})} if known or changed else {}
            )
        sections = {name: body for name, body in POLICY_SECTIONS.items() if version(name, body)}
        first = lint(shipped)
    ages = {row.pop("dataset"): row for row in first.get("datasets", [])}
    return {"keys": found, "sections": sections, "first release": ages, "version": first.get("version")}


def offered_targets(project: Path) -> Offer:
    text = (project / "Makefile").read_text(encoding="utf-8")
    return {
        "targets": re.findall(r"^([a-z]+):.*## ", text, re.MULTILINE),
        "variables": sorted(re.findall(r"^([A-Z]+) \?=", text, re.MULTILINE)),
    }


def offered_extras(project: Path) -> list[str]:
    document = tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))
    return sorted(document["project"]["optional-dependencies"])


def offered(project: Path) -> Offer:
    """Collect every section of the record."""
    return {
        "access": offered_access(),
        "commands": offered_commands(project),
        "deployments": offered_deployments(project),
        "errors": offered_errors(),
        "exit codes": offered_exit_codes(project),
        "extras": offered_extras(project),
        "flows": offered_flows(project),
        "make": offered_targets(project),
        "metrics": offered_metrics(project),
        "modules": offered_modules(project),
        "monitoring": offered_monitoring(project),
        "policies": offered_policy_keys(project),
        "settings": offered_settings(),
    }


class _Dumper(yaml.SafeDumper):
    """Write short collections on one line, so that one change is one line of a diff."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_mapping(self, tag: str, mapping: Any, flow_style: bool | None = None) -> yaml.MappingNode:
        text = str(mapping)
        is_short = len(text) < 250 and text.count("{") < 3 and "(" not in text
        return super().represent_mapping(tag, mapping, flow_style=is_short)

    def represent_sequence(self, tag: str, sequence: Any, flow_style: bool | None = None) -> yaml.SequenceNode:
        return super().represent_sequence(tag, sequence, flow_style="{" not in str(sequence))


def as_text(offer: Offer) -> str:
    return yaml.dump(plain(offer), Dumper=_Dumper, sort_keys=True, width=1000, allow_unicode=True)


if __name__ == "__main__":
    gc.disable()  # nearly all objects come from imports, and stay
    chosen = Path(sys.argv[1] if len(sys.argv) > 1 else ".").resolve()
    sys.path[0] = str(chosen)
    sys.stdout.write(as_text(offered(chosen)))
    gc.freeze()
