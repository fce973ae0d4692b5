"""pyproject.toml declares every package that the product imports, and constraints.txt pins it."""

import ast
import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

ROOT = Path(__file__).parents[1]
PRODUCT = ("tiering", "tasks", "flows", "deployments")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]


def names_of(requirements):
    return {re.sub(r"[_.]", "-", re.match(r"[\w.-]+", line)[0].lower()) for line in requirements}


def imported_packages():
    for path in (path for package in PRODUCT for path in (ROOT / package).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.level:
                yield node.module.partition(".")[0]


def test_every_imported_package_is_declared():
    for_users = [line for extra, lines in EXTRAS.items() if extra not in ("test", "bench") for line in lines]
    declared = names_of(PROJECT["dependencies"] + for_users)
    providers = packages_distributions()
    packages = set(imported_packages()) - {*sys.stdlib_module_names, *PRODUCT}
    assert "prefect" in packages
    assert not {package for package in packages if declared.isdisjoint(names_of(providers.get(package, [package])))}


def test_every_declared_package_is_pinned():
    declared = names_of(PROJECT["dependencies"] + [line for lines in EXTRAS.values() for line in lines])
    pinned = names_of(line for line in (ROOT / "constraints.txt").read_text().splitlines() if line[0] != "#")
    assert not declared - pinned, "Run `make lock`."


def test_the_client_moves_data_with_the_same_versions():
    client = tomllib.loads((ROOT / "infra/client/pyproject.toml").read_text())["project"]
    lifecycle = set(client["optional-dependencies"]["lifecycle"])
    assert lifecycle - set(PROJECT["dependencies"]) == {"tiering-client[cold]"}
