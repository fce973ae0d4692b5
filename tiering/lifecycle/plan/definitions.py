"""Compare a dataset's saved table, key and time settings with the policy file, and build errors for harmful edits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.model import Dataset, Policies, TimeFormat, Unit
from tiering.model.definition import Definition, PinnedColumn
from tiering.model.document_time import TimeField, time_field
from tiering.model.text import plural
from tiering.policy.field_kinds import FIELD_KINDS
from tiering.policy.spans import unit_bounds

TIME_KEYS = frozenset({"time_column", "time_format", "time_zone", "parent"})
"""The policy settings that determine a row's time, and so whether a legal hold on a time range covers it."""

_FIELD_TYPES = {str(kind): name for name, kind in FIELD_KINDS.items()}


@dataclass(frozen=True, slots=True)
class PolicyEdit:
    """A policy setting whose current value differs from the recorded value. An empty value means it is not set."""

    key: str
    recorded: str
    present: str


def follow_renames(recorded: Definition, present: Definition, names: Mapping[str, str]) -> Definition:
    """Update a dataset's saved settings for renamed tables and columns. `names` maps column identifiers to current
    names.
    """

    def rename_column(column: PinnedColumn) -> PinnedColumn:
        return replace(column, name=names.get(column.identity, column.name))

    is_same_source = bool(recorded.source_identity) and recorded.source_identity == present.source_identity
    return replace(
        recorded,
        source=present.source if is_same_source else recorded.source,
        time_column=rename_column(recorded.time_column),
        key=tuple(map(rename_column, recorded.key)),
        subject=rename_column(recorded.subject),
    )


def find_edits(recorded: Definition, present: Definition) -> list[PolicyEdit]:
    """List the policy settings, such as the key or time column, whose change would alter how moved rows are read."""
    if recorded.hot != present.hot:
        return [PolicyEdit("hot", recorded.hot, present.hot)]
    return [edit for edit in _pair_settings(recorded, present) if edit.recorded != edit.present]


def _pair_settings(recorded: Definition, present: Definition) -> Iterator[PolicyEdit]:
    yield PolicyEdit(_source_key(recorded), recorded.source, present.source)
    yield PolicyEdit("parent", recorded.parent, present.parent)
    yield PolicyEdit("time_column", recorded.time_column.name, present.time_column.name)
    if recorded.row_identity != present.row_identity:
        yield PolicyEdit("key", _format_columns(recorded.key), _format_columns(present.key))
    yield PolicyEdit("time_format", recorded.time_format, present.time_format)
    yield PolicyEdit("time_zone", recorded.time_zone, present.time_zone)
    if recorded.subject.name and present.subject.name:
        yield PolicyEdit("subject", recorded.subject.name, present.subject.name)
    # Lake files number the fields by position. A field may get another name, and the list may grow or shrink.
    if any(old[1:] != new[1:] for old, new in zip(recorded.fields, present.fields, strict=False)):
        yield PolicyEdit("fields", _format_fields(recorded.fields), _format_fields(present.fields))


def _source_key(definition: Definition) -> str:
    return "collection" if definition.hot == "mongodb" else "table"


def _format_columns(columns: Sequence[PinnedColumn]) -> str:
    return f"[{', '.join(column.name for column in columns)}]" if columns else ""


def _format_fields(fields: Sequence[tuple[str, str, str]]) -> str:
    entries = []
    for name, path, kind in fields:
        type_name = _FIELD_TYPES[kind]
        entries.append(f"{name}: {type_name}" if path == name else f"{name}: {{path: {path}, type: {type_name}}}")
    return f"{{{', '.join(entries)}}}"


def find_namesakes(name: str, present: Definition, recorded: Mapping[str, Definition], policies: Policies) -> list[str]:
    """List the other dataset names under which the same table or collection has been recorded."""
    namesakes = []
    for other_name, definition in recorded.items():
        if other_name == name or definition.hot != present.hot or not present.source:
            continue
        dataset = policies.dataset(other_name)
        # If the other dataset's policy now names another table, its recorded table name is free to be used again.
        has_followed_rename = dataset is not None and Definition.of(dataset).source != present.source
        has_same_name = definition.source == present.source and not has_followed_rename
        if has_same_name or (present.source_identity and definition.source_identity == present.source_identity):
            namesakes.append(other_name)
    return namesakes


def refuse_edits(name: str, root: str, edits: Sequence[PolicyEdit], units: int) -> errors.PolicyError:
    """Build the error for policy edits that are refused because `units` time ranges have already been moved."""
    present = " and ".join(_format_setting(edit.key, edit.present) for edit in edits)
    recorded = " and ".join(_format_setting(edit.key, edit.recorded) for edit in edits)
    hint = (
        f"In the policy file, change the dataset back to {recorded}. If you still want the change, then bring the "
        f"moved rows back with `tiering untier {root}` before you repeat the edit"
    )
    if any(edit.key in ("table", "collection") for edit in edits):
        hint += (
            ". If a copy replaces the original table or collection, the copy must have the original's name during "
            "one run of `tiering install`"
        )
    cause = (
        f"the policy file now has {present}, but Tiering has already moved {plural(units, 'time range')} with "
        f"{recorded}"
    )
    hint += ". See docs/reference/policies.md#changing-a-policy."
    return errors.PolicyError("use the definition of", name, cause, hint)


def refuse_held_edits(name: str, hold_name: str, edits: Sequence[PolicyEdit]) -> errors.PolicyError:
    """Build the error for a policy edit that would change which rows a legal hold covers."""
    recorded = " and ".join(_format_setting(edit.key, edit.recorded) for edit in edits if edit.key in TIME_KEYS)
    cause = (
        f"the legal hold {hold_name} was placed with {recorded} in the policy file, and would cover other rows after "
        "your edit"
    )
    hint = (
        f"In the policy file, change the dataset back to {recorded}. Or place a hold on the whole dataset, and "
        f"then lift {hold_name}."
    )
    return errors.PolicyError("use the definition of", name, cause, hint)


def _format_setting(key: str, value: str) -> str:
    return f"`{key}: {value}`" if value else f"no `{key}`"


def refuse_rename(name: str, other_name: str, source: str, units: int) -> errors.PolicyError:
    """Build the error for a table or collection whose rows were already moved as the dataset `other_name`."""
    cause = (
        f"Tiering has moved {plural(units, 'time range')} of {source} as the dataset {other_name}, so a dataset "
        f"named {name} would not include those rows"
    )
    command = f"tiering untier {other_name}"
    hint = (
        f"In the policy file, change the dataset's name back to {other_name}. If you still want to rename it, "
        f"then run `{command}`, and wait until the cleanup has deleted the old copies."
    )
    return errors.PolicyError("use the definition of", name, cause, hint)


def refuse_taken_names(name: str, taken_names: Sequence[str]) -> errors.PolicyError:
    """Build the error for a dataset that needs object names which the application already uses."""
    cause = (
        f"the objects that Tiering would create for {name} have the same names as existing objects that Tiering "
        f"did not create: {', '.join(taken_names)}"
    )
    hint = (
        "Rename those objects, or give the dataset another name in the policy file. See "
        "docs/internals/architecture.md#ownership."
    )
    return errors.PolicyError("use the name of", name, cause, hint)


def refuse_state(name: str, state: str, units: int) -> errors.PolicyError:
    """Build the error for turning off a dataset's moves after `units` time ranges have been moved."""
    return refuse_edits(name, name, [PolicyEdit("state", "moves", state)], units)


def format_changed_error(dataset: Dataset, name: str, zone: str, begin: datetime, count: int) -> errors.PolicyError:
    """Build the error for a `time_format` that was changed after `count` time ranges, starting at `begin`, had been
    moved.
    """
    needed_field = TimeField(dataset.time_column, TimeFormat(name), zone)
    first_unit = Unit(dataset.name, *unit_bounds(begin, dataset.unit)).name
    unit_count = plural(count, "time range")
    return errors.PolicyError(
        "date the documents of",
        dataset.name,
        f"the policy file now has {time_field(dataset)}, but Tiering has already moved {unit_count} (first "
        f"{first_unit}) with {needed_field}",
        f"Write {needed_field} again in the policy file; BSON dates stay valid with that setting. You can "
        "change the setting when those documents are hot again or have expired, and the cleanup has deleted "
        "their old copies.",
    )
