"""The packages' doors export only what is used, and the contracts in .importlinter notice a violation."""

import ast
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.sources import PRODUCT, ROOT, sources
from tests.support.wait import run_program
from tiering import access

PLANTED = [
    ("tiering.query.planted", "tasks.options"),
    ("tiering.policy.planted", "tiering.stores.opening"),
    ("tiering.lifecycle.planted", "tiering.access"),
    ("tiering.backup.planted", "tiering.lifecycle.integrity.marks"),
    ("tiering.cli.planted", "tiering.backup.plan.wal"),
    ("tiering.upgrade.readers.planted", "tiering.stores.opening"),
    ("tiering.cli.planted", "tiering.upgrade.steps"),
    ("tasks.planted", "tiering.recovery.probes"),
    ("tiering.monitor.planted", "tiering.tradingagents.gateway.api"),
    ("tiering.hooks.planted", "tiering.tradingagents.hooks"),
    ("tiering.policy.planted", "tiering.hooks.loader"),
    ("deployments.planted", "tiering.tradingagents.gateway.api"),
    ("deployments.runtime.planted", "tiering.cli.main"),
    ("deployments.runtime.engine", "deployments.runtime.forks"),
    ("flows.planted", "tiering.lifecycle"),
]


def list_exports():
    """Yield the folder and the name of every export."""
    for stub in sorted((ROOT / "tiering").rglob("__init__.pyi")):
        for statement in ast.parse(stub.read_text()).body:
            if statement.module is None:  # `from . import api` makes the other door lazy too
                continue
            for alias in statement.names:
                yield stub.parent, alias.name


def test_no_export_has_the_name_of_a_submodule():
    """Python would set the attribute to the submodule when that is imported."""
    for folder, name in list_exports():
        assert not (folder / f"{name}.py").exists(), f"{folder}: rename {name}"
        assert not (folder / name / "__init__.py").exists(), f"{folder}: rename {name}"


def test_every_export_is_used_or_public():
    used = {f"tiering.access.{name}" for name in access.__all__}
    for source in sources():
        if not source.within(*PRODUCT):
            continue
        attributes = {node.attr for node in source.nodes if isinstance(node, ast.Attribute)}
        for _, imported in source.imports():
            used.add(imported)
            if (ROOT / imported.replace(".", "/")).is_dir():
                used.update(f"{imported}.{attribute}" for attribute in attributes)

    exported = {".".join([*folder.relative_to(ROOT).parts, name]) for folder, name in list_exports()}
    assert "tiering.embedded.Stack" in exported
    unused = sorted(exported - used)
    assert not unused, f"Remove these from __init__.pyi: {unused}"


@pytest.mark.slow
def test_the_contracts_report_each_planted_import(tmp_path):
    for package in PRODUCT:
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    for importer, imported in PLANTED:
        with (tmp_path / f"{importer.replace('.', '/')}.py").open("a") as file:
            file.write(f"import {imported}\n")
    (tmp_path / "tiering/unlisted.py").touch()

    linter = Path(sys.executable).with_name("lint-imports")
    report = run_program([linter, "--no-cache", "--config", ROOT / ".importlinter"], tmp_path).stdout
    assert "Contracts: 0 kept" in report
    assert "tiering.unlisted" in report
    for importer, imported in PLANTED:
        assert f"{importer} -> {imported} " in report
