"""The client imports only what `tiering-client` declares. `make installed` runs it without the other packages."""

import sys
import tomllib
from importlib.metadata import packages_distributions

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.sources import ROOT
from tests.support.wait import run_program
from tiering import errors
from tiering.access import extras

CLIENT = tomllib.loads((ROOT / "infra/client/pyproject.toml").read_text())["project"]
INDIRECT = {"annotated-types", "pydantic-core", "typing-extensions", "typing-inspection"}
LIST_IMPORTS = """
import sys
before = set(sys.modules)
from tiering.access import open_access
import tiering.policy.parser
print(*{name.partition(".")[0] for name in sys.modules.keys() - before})
"""


def requirements_of(extra):
    for requirement in map(Requirement, CLIENT["optional-dependencies"][extra]):
        if requirement.name == CLIENT["name"]:
            for included in requirement.extras:
                yield from requirements_of(included)
        else:
            yield requirement


@pytest.fixture(scope="module")
def providers():
    return {package: set(map(canonicalize_name, names)) for package, names in packages_distributions().items()}


def test_importing_the_client_loads_only_its_own_dependencies(providers):
    listed = run_program([sys.executable, "-c", LIST_IMPORTS], ROOT)
    loaded = {name for package in listed.stdout.split() for name in providers.get(package, ())}
    assert "asyncpg" in loaded, listed.stderr
    declared = {Requirement(line).name for line in CLIENT["dependencies"]}
    assert not loaded - declared - INDIRECT - {"tiering"}, "Import the module through tiering/access/extras.py."


def test_each_extra_installs_what_the_client_checks_for(providers):
    known = [value for value in vars(extras).values() if isinstance(value, extras.Extra)]
    # Azure's store asks for `azure`.
    assert {extra.name for extra in known} | {"azure"} == set(CLIENT["optional-dependencies"])
    for extra in known:
        checked = [providers[package.partition(".")[0]] for package in extra.packages]
        declared = {requirement.name for requirement in requirements_of(extra.name)}
        assert all(names & declared for names in checked), extra.name
        assert declared <= set().union(*checked), extra.name
        assert extra.is_installed


def test_the_client_accepts_the_tested_versions():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = dict(line.split()[0].split("==") for line in lines if "==" in line)
    optional = [requirement for extra in CLIENT["optional-dependencies"] for requirement in requirements_of(extra)]
    for requirement in (*map(Requirement, CLIENT["dependencies"]), *optional):
        assert pinned[requirement.name] in requirement.specifier, requirement


def test_a_module_of_a_missing_extra_names_the_extra():
    module = extras.Extra("absent", "tests", ("json", "not_installed")).module("json")
    with pytest.raises(errors.MissingExtra, match=r"tiering-client\[absent\]"):
        module.loads("1")
