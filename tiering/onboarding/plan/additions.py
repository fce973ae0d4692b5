"""Add and remove datasets in the text of a policy file.

Whole lines are inserted or removed. Loading and dumping the YAML would lose its comments and layout.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

import yaml

from tiering import errors
from tiering.model import Policies, Span
from tiering.model.choices import AgeFrom
from tiering.onboarding.plan.candidates import CandidateFinding, MoveAge
from tiering.onboarding.plan.draft import CLASS_NAME, RETENTION, dump_yaml
from tiering.onboarding.plan.status import MoveWhenSuggestion
from tiering.policy.classes import AGE_FROM
from tiering.policy.lint import LintSeverity, PolicyFile, lint
from tiering.policy.parser import parse_policies
from tiering.policy.reader import read_yaml

OPERATION = "add datasets to"

Entry = Mapping[str, Any]

_DRAFTED_COMMENT = re.compile(r" +# .+: about [\d,]+ rows?, ")


def choose_class_for_age(text: str, policies: Policies, age: Span) -> tuple[str, Entry]:
    """Return the name and the definition of a data class that only moves rows at `age`. It may be a new class.

    A class with further rules is never chosen, because its retention would delete the rows of the new tables.
    """
    ages = {"warm_to_cold": str(age), "retention": RETENTION}
    definition = dict(ages)
    # Without the key, the class would wait in an installation that has still to choose an age rule.
    if policies.age_from is not AgeFrom.CALENDAR:
        definition[AGE_FROM] = AgeFrom.CALENDAR.value
    sections = read_yaml(text)
    for policy in policies.classes:
        body = sections.get(policy.name)
        if body == definition or (body == ages and policies.age_from is None):
            return policy.name, body
    name = f"{CLASS_NAME}_{age}"
    while name in sections:
        name += "_new"
    return name, definition


def choose_class(text: str, policies: Policies, name: str | None) -> tuple[str, MoveAge]:
    """Return the data class for new datasets, and the age at which its rows move. Raises BadArgument.

    Without `name`, the policy must have exactly one class whose rows move.
    """
    ages = {}
    for policy in policies.classes:
        if age := policy.warm_to_cold or policy.hot_to_warm:
            ages[policy.name] = age
    if name is None and len(ages) == 1:
        [name] = ages
    if name is None or name not in ages:
        cause = (
            f"the policy file has no class {name} whose rows move"
            if name
            else "the data class for the new datasets is unclear"
        )
        hint = (
            f"Choose a class with --class: {', '.join(ages)}."
            if ages
            else "Add a data class with `warm_to_cold` to the policy file."
        )
        raise errors.BadArgument(OPERATION, policies.file, cause, hint)
    age_from = read_yaml(text)[name].get(AGE_FROM, policies.age_from)
    return name, MoveAge(ages[name], is_calendar=age_from != AgeFrom.NEWEST_ROW)


def apply_class_condition(findings: list[CandidateFinding], class_body: object) -> list[CandidateFinding]:
    """Replace the suggestion to add `move_when` with a note, if the new dataset's class already has a condition."""
    if not isinstance(class_body, dict) or class_body.get("move_when", True) is True:
        return findings
    note = CandidateFinding("old rows move only if they meet the `move_when` of the class")
    return [*(finding for finding in findings if not isinstance(finding, MoveWhenSuggestion)), note]


def compare_with_namesake(entry: Entry, existing_entries: Mapping[str, Entry]) -> Iterator[CandidateFinding]:
    """Yield a warning if a new policy entry differs from that of a same-named table in another schema.

    Only the first such table is compared. No setting is copied from its entry, because its retention or lock may be
    meant for one tenant only.
    """
    for name, other in existing_entries.items():
        if "table" in entry and _table_name(entry) == _table_name(other):
            keys = sorted({*entry, *other} - {"table", "parent", "unit"})
            if differences := ", ".join(key for key in keys if entry.get(key) != other.get(key)):
                remedy = "If they should be alike, edit the new entry before its first move."
                yield CandidateFinding(f"its entry differs from {name} in {differences}", remedy, needs_decision=True)
            return


def compare_with_earlier(entry: Entry, earlier: Entry) -> Iterator[CandidateFinding]:
    """Yield a warning with the settings that a dataset loses by being drafted again, which may be handwritten."""
    lost = [
        f"{key}: {json.dumps(value, ensure_ascii=False, default=str)}"
        for key, value in earlier.items()
        if entry.get(key) != value
    ]
    if lost:
        text = f"its earlier entry was replaced, and had {', '.join(lost)}"
        yield CandidateFinding(text, "Write back what you still need.", needs_decision=True)


def _table_name(entry: Entry) -> str:
    return str(entry.get("table", "")).rpartition(".")[2].strip('"')


def add_entries(text: str, file: str, entries: Mapping[str, Entry], classes: Mapping[str, Entry]) -> str:
    """Insert dataset entries after the last dataset in a policy file's text, and new classes before the datasets.

    Raises:
        PolicyError: The YAML layout does not allow that, or the result would not pass `tiering policies lint`.
    """
    new_text = _insert_lines(text, entries, classes)
    if new_text is None or not _adds_only(text, new_text, entries, classes):
        hint = "Put `datasets:` alone on a line, and each dataset below it; or copy the entries from a draft (--out)."
        raise errors.PolicyError(OPERATION, file, "the file has no section `datasets` in YAML's block style", hint)
    for finding in lint(PolicyFile(file, new_text, parse_policies(new_text, file))):
        if finding.severity is LintSeverity.PROBLEM:
            raise errors.PolicyError(OPERATION, file, f"{finding.key}: {finding.text}", finding.remedy)
    return new_text


def remove_entries(text: str, file: str, names: Collection[str]) -> str:
    """Remove dataset entries from a policy file's text, with the comments that `tiering init` wrote above them.

    Raises:
        PolicyError: The YAML layout does not allow that.
    """
    if not names:
        return text
    nodes: list[Any] = []
    document = read_yaml(text, nodes.append)
    lines = text.splitlines(keepends=True)
    sections = {key.value: value for key, value in nodes[-1].value}
    removed = set[int]()
    for key, _ in sections["datasets"].value:
        if key.value in names:
            removed.update(_find_entry_lines(lines, key.start_mark.line, key.start_mark.column))
    new_text = "".join(line for number, line in enumerate(lines) if number not in removed)
    kept = {name: entry for name, entry in document["datasets"].items() if name not in names}
    with suppress(yaml.YAMLError):
        if read_yaml(new_text) == {**document, "datasets": kept or None}:
            return new_text
    cause = f"the entries of {', '.join(names)} cannot be removed without changing the rest of the file"
    raise errors.PolicyError("replace datasets in", file, cause, "Edit those entries by hand.")


def _find_entry_lines(lines: list[str], key_line: int, indent: int) -> range:
    end = key_line + 1
    while end < len(lines) and not lines[end][: indent + 1].strip():
        end += 1
    while lines[end - 1].isspace():
        end -= 1
    for number in reversed(range(key_line)):
        if not lines[number].lstrip().startswith("#"):
            break
        if _DRAFTED_COMMENT.match(lines[number]):
            return range(number, end)
    return range(key_line, end)


def _insert_lines(text: str, entries: Mapping[str, Entry], classes: Mapping[str, Entry]) -> str | None:
    newline = "\r\n" if "\r\n" in text else "\n"
    if not text.endswith("\n"):
        text += newline
    place = _find_section(text)
    if place is None:
        return None
    begin, end, indent = place
    lines = text.splitlines(keepends=True)
    # Comments at the margin introduce the next section. Indented ones stay with the datasets above them.
    while lines[end - 1].isspace() or lines[end - 1].startswith("#"):
        end -= 1
    block = "".join(dump_yaml(name, dict(entry)) for name, entry in entries.items())
    lines.insert(end, textwrap.indent(block, " " * indent).replace("\n", newline))
    while begin and lines[begin - 1].startswith("#"):
        begin -= 1
    block = "".join(f"{dump_yaml(name, dict(definition))}\n" for name, definition in classes.items())
    lines.insert(begin, block.replace("\n", newline))
    return "".join(lines)


def _find_section(text: str) -> tuple[int, int, int] | None:
    """Return the line numbers at which the section `datasets` begins and ends, and the indentation of its entries."""
    nodes: list[Any] = []
    read_yaml(text, nodes.append)
    root = nodes[-1]
    end = root.end_mark.line
    for key, value in reversed(root.value):
        if key.value == "datasets":
            if isinstance(value, yaml.MappingNode) and value.value:
                first_key, _ = value.value[0]
                return key.start_mark.line, end, first_key.start_mark.column
            return key.start_mark.line, end, key.start_mark.column + 2
        end = key.start_mark.line
    return None


def _adds_only(text: str, new_text: str, entries: Mapping[str, Entry], classes: Mapping[str, Entry]) -> bool:
    """Return whether the new YAML parses to exactly the old content plus `entries` and `classes`.

    In many YAML layouts, an inserted line would mean something else.
    """
    expected = {**read_yaml(text), **classes}
    expected["datasets"] = {**(expected["datasets"] or {}), **entries}
    with suppress(yaml.YAMLError):
        return bool(read_yaml(new_text) == expected)
    return False
