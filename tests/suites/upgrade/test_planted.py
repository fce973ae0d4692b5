"""The compatibility check detects breaking changes: each public name renamed in a copy of the code is reported."""

from __future__ import annotations

import shutil
from typing import Any

import pytest

from tests.suites.upgrade.compare import gone, lost
from tests.suites.upgrade.releases import PROJECT, RELEASES, offered_by, read_record

RECORD = read_record("offered", RELEASES[-1])
CODE = ("tiering", "tasks", "flows", "deployments", "Makefile", "prefect.yaml", "pyproject.toml")

# A recorded name, its replacement throughout the code, and the expected report.
RENAMED = {
    "a flag": ('"--dry-run"', '"--rehearse"', "commands / sweep / options / --dry-run: gone"),
    "a parameter": ("newest_first", "latest_first", "access / Access / members / read: parameter newest_first is gone"),
    "a key of the JSON": ('fields["hint"]', 'fields["remedy"]', "exit codes / plan --json / error / hint: gone"),
    "a setting": ("journal_dir", "journal_path", "settings / Settings / TIERING_JOURNAL_DIR: gone"),
    "a policy key": ("wait_for_backup", "needs_backup", "policies / keys / datasets.bars.wait_for_backup: gone"),
    "a metric": ("tiering_access_breaker", "tiering_breaker", "metrics / tiering_access_breaker: gone"),
    "a deployment": ("name: tier-1", "name: first", "deployments / dr-drill/tier-1: gone"),
    "a make target": ("bench: ", "measure: ", "make / targets / bench: gone"),
    "a flow's parameter": ("keep_for", "kept_for", "flows / flows.rehydrate.rehydrate: parameter keep_for is gone"),
    "an error": ("Throttled", "SlowedDown", "errors / Throttled: gone"),
    "a model field": ("hash_sum", "digest", "modules / tiering.model / ColumnPrint / members / hash_sum: gone"),
    "a method of Stack": ("write_env", "save_env", "modules / tiering.embedded / Stack / members / write_env: gone"),
    "an alert": ("StorageFills", "DiskFills", "monitoring / alerts / StorageFills: gone"),
    "a monitor metric": ("key_expiration_rate", "ttl_rate", "monitoring / metrics / tiering_key_expiration_rate: gone"),
    "a scaling key": ('"min_nodes"', '"least"', "policies / sections / auto_scaling: gone"),
}

# The recorded value, the current value, and the start of the expected report. Additions are not reported.
CHANGED = {
    "a default": ("(days=7)", "(days=5)", "parameter days is 5, was 7 by default"),
    "a default that is gone": ("(days=7)", "(days)", "parameter days is required, was 7"),
    "a new parameter that must be given": ("(a)", "(a, b)", "parameter b is new and must be given"),
    "parameters in another order": ("(a, b)", "(b, a)", "takes b, a by position, took a, b"),
    "a parameter that needs its name now": ("(a)", "(*, a)", "takes nothing by position, took a"),
    "a call that has to be awaited": ("(a)", "async (a)", "is async"),
    "a flag that takes a value": ({"flag": True}, {"default": None}, " / flag: gone"),
    "an option that takes no value": ({"default": 1}, {"default": 1, "flag": True}, "takes no value any more"),
    "the default of an option": ({"default": 20}, {"default": 10}, " / default: is 10, was 20"),
    "an option that must be given": ({"default": 20}, {"required": True}, "must be given, was 20 by default"),
    "a new setting that must be given": ({}, {"X": {"required": True}}, " / X: is new and must be given"),
    "a new argument that must be given": ([], [{"name": "x", "required": True}], "x is new and must be given"),
    "an exit code": ({"code": 3}, {"code": 1}, " / code: is 1, was 3"),
    "a label": ({"labels": ["store"]}, {"labels": []}, " / labels / store: gone"),
    "one more parameter, with a default": ("(a)", "(a, b=1, *, c=None)", ""),
    "a parameter that may be left out now": ("(a, b)", "(a, b=None)", ""),
    "one more choice": ({"choices": ["a"]}, {"choices": ["b", "a"]}, ""),
    "an option that may be left out now": ({"required": True}, {"default": None}, ""),
}


@pytest.fixture(scope="module")
def problems(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Apply all renames to one copy of the code and compare it with the record."""
    copy = tmp_path_factory.mktemp("renamed")
    for name in CODE:
        source = PROJECT / name
        if source.is_dir():
            shutil.copytree(source, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, copy / name)
    files = [path for path in copy.rglob("*") if path.suffix in (".py", ".pyi", ".yaml") or path.name == "Makefile"]
    for path in files:
        before = after = path.read_text(encoding="utf-8")
        for word, other, _ in RENAMED.values():
            after = after.replace(word, other)
        if after != before:
            path.write_text(after, encoding="utf-8")
    return list(gone(RECORD, offered_by(copy)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", RENAMED)
def test_a_rename_is_reported_with_its_users(problems: list[str], kind: str) -> None:
    found = [problem for problem in problems if problem.startswith(RENAMED[kind][2])]
    assert found, "\n".join(problems)
    assert "Used by" in found[0]


@pytest.mark.parametrize("kind", CHANGED)
def test_breaking_changes_are_reported_and_additions_are_not(kind: str) -> None:
    recorded, today, expected = CHANGED[kind]
    found: list[Any] = [problem.removeprefix("it").removeprefix(": ") for problem in lost(recorded, today, "it")]
    assert [problem.startswith(expected) for problem in found] == ([True] if expected else []), found


def test_a_record_is_compatible_with_itself() -> None:
    assert not list(gone(RECORD, RECORD))
