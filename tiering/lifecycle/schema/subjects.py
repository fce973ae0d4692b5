"""Check that an erasure can search each dataset's `subject`, the column or field that identifies a person.

`erase`, `reconcile`, `install` and `doctor` all use this check.

A problem here never stops a move or a backup.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from tiering import errors
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.plan.compliance import subject_path
from tiering.lifecycle.schema.columns import ColumnLayout, read_layout
from tiering.lifecycle.schema.defaults import describe_filling
from tiering.lifecycle.schema.value_changes import describe_changes, inspect_table, is_altered, read_change_state
from tiering.model import Column, Dataset, Kind, Tier
from tiering.model.kinds import select_by_kind
from tiering.model.subjects import IdType, SubjectColumn
from tiering.model.text import format_time
from tiering.stores.bson.columns import document_columns
from tiering.stores.ledger.columns import column_history, tagged_columns
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.rows.children import foreign_key
from tiering.stores.postgres.subjects import read_comparison

_TABLE_TYPES = (
    "In the policy file, set `subject` to a column of a character, integer or enum type, citext, numeric, uuid or "
    "bytea."
)
_FIELD_TYPES = (
    "In the policy file, set `subject` to a field with strings, numbers, ObjectIds or UUIDs, such as a DBRef's `$id`."
)


class SubjectEffect(Enum):
    """How a problem with a dataset's person ID column affects an erasure, for example by preventing it."""

    REFUSED = auto()
    INCOMPLETE = auto()
    DOUBTFUL = auto()
    """The erasure searches the dataset, but its `subject` setting may name the wrong field."""
    ABSENT = auto()
    """The dataset was never installed, and so contains no rows."""

    @property
    def is_outstanding(self) -> bool:
        """Whether this problem prevents a complete erasure certificate.

        Problems that do not are only listed in the certificate, as data that the erasure does not cover.
        """
        return self in (SubjectEffect.REFUSED, SubjectEffect.INCOMPLETE)


@dataclass(frozen=True, slots=True)
class SubjectProblem:
    """Why a dataset, or a part of it, cannot be searched for a person."""

    dataset: str
    effect: SubjectEffect
    cause: str
    remedy: str


@dataclass(frozen=True, slots=True)
class ParentLink:
    """The foreign key by which an erasure finds child rows that were moved before a `subject` was configured.

    For a composite key, only one column is used.
    """

    foreign_key: SubjectColumn
    parent_key: SubjectColumn
    is_composite: bool


@dataclass
class SubjectSurvey:
    """The columns that an erasure can search in each dataset, parents first, and the problems that were found."""

    subjects: dict[str, SubjectColumn] = field(default_factory=dict)
    links: dict[str, ParentLink] = field(default_factory=dict)
    problems: list[SubjectProblem] = field(default_factory=list)

    @property
    def columns(self) -> list[SubjectColumn]:
        """All searchable columns, in the order in which an erasure processes them.

        Children that are found by foreign key come first, because a rerun needs their parent rows to find them.
        """
        return [*(link.foreign_key for link in reversed(self.links.values())), *self.subjects.values()]

    def columns_of(self, dataset: Dataset) -> list[SubjectColumn]:
        """List the columns that an erasure searches in one dataset."""
        return [column for column in self.columns if column.dataset.name == dataset.name]

    def report(self, dataset: Dataset, effect: SubjectEffect, cause: str, remedy: str) -> None:
        """Record a problem that affects the search for a person's rows in a dataset."""
        self.problems.append(SubjectProblem(dataset.name, effect, cause, remedy))

    def require_searchable(self) -> None:
        """Raise SchemaMismatch if any problem prevents an erasure from running."""
        for problem in self.problems:
            if problem.effect is SubjectEffect.REFUSED:
                raise errors.SchemaMismatch("erase from", problem.dataset, problem.cause, problem.remedy)


def survey_subjects(stores: Stores, datasets: Iterable[Dataset] | None = None) -> SubjectSurvey:
    """Check whether an erasure can search the person ID column (`subject`) of the given datasets, or of all datasets.

    This only reads, and never scans a whole table or collection.
    """
    survey = SubjectSurvey()
    for dataset in stores.policies.datasets if datasets is None else datasets:
        if not dataset.subject:
            continue
        inspect = select_by_kind(dataset, table=_survey_table, documents=_survey_collection, files=_survey_files)
        try:
            inspect(stores, dataset, survey)
        except errors.SchemaMismatch as exc:
            survey.report(dataset, SubjectEffect.REFUSED, exc.cause, exc.hint)
    return survey


def list_moved_units(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    """List a dataset's time ranges in the warm and cold tiers. The list is empty before the first installation."""
    with suppress(errors.NotFound):
        return [r for r in stores.ledger.units(dataset.name, fingerprints=False) if r.tier in (Tier.WARM, Tier.COLD)]
    return []


def _survey_files(stores: Stores, dataset: Dataset, survey: SubjectSurvey) -> None:
    cause = f"an erasure does not reach the files under {stores.files.location(dataset.prefix)}"
    remedy = (
        "Delete the person's files yourself, including their versions. If the dataset never contains personal files, "
        "remove `subject` from it."
    )
    survey.report(dataset, SubjectEffect.INCOMPLETE, cause, remedy)


def _survey_table(stores: Stores, dataset: Dataset, survey: SubjectSurvey) -> None:
    try:
        layout = _read_any_layout(stores, dataset)
    except errors.NotFound as exc:
        # An owner's table may have been renamed. One of ours that was never created has no rows.
        may_have_rows = (dataset.table and not dataset.schema) or list_moved_units(stores, dataset)
        effect = SubjectEffect.REFUSED if may_have_rows else SubjectEffect.ABSENT
        survey.report(dataset, effect, f"there is no table {exc.subject}", exc.hint)
        return

    subject = _describe_column(stores, dataset, layout, dataset.subject)
    survey.subjects[dataset.name] = subject
    if dataset.parent and subject.unknown_until:
        # Without a link, an erasure is refused for those people who have such children.
        with suppress(errors.SchemaMismatch, errors.NotFound):
            survey.links[dataset.name] = _describe_link(stores, dataset, dataset.parent, layout)
    elif not dataset.parent and (problem := _find_stale_values(stores, layout, subject)):
        survey.report(dataset, SubjectEffect.INCOMPLETE, *problem)


def _read_any_layout(stores: Stores, dataset: Dataset) -> ColumnLayout:
    if dataset.is_tiered:
        return read_layout(stores, dataset)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        described = partitions.described_columns(connection, dataset.hot_table)
    if not described:
        raise errors.NotFound(
            "describe",
            dataset.hot_table,
            "the database has no such table",
            "Create the table, or correct its name in the policy file.",
        )
    return ColumnLayout(dataset.name, plan_columns(described), (), ())


def _describe_column(stores: Stores, dataset: Dataset, layout: ColumnLayout, name: str) -> SubjectColumn:
    """Describe how an erasure searches a column. Raise SchemaMismatch if it cannot be compared in every tier."""
    column = next((column for column in layout.live if column.name == name), None)
    if column is None:
        cause = f"the policy file says that {name} identifies a person, but {dataset.hot_table} has no such column"
        hint = "Correct `subject` in the policy file, and run `tiering install`."
        raise errors.SchemaMismatch("search", dataset.name, cause, hint)
    if column in layout.retyped and list_moved_units(stores, dataset):
        cause = f"the column {name} is {column.pg_type} now, but has another type in the moved rows"
        raise errors.SchemaMismatch(
            "search",
            dataset.name,
            cause,
            "To apply the type change to the moved rows, see docs/reference/changes.md#migrations.",
        )

    owner = dataset.root if name in dataset.inherited else dataset
    tables = (owner.hot_table, partitions.sealed_parent(owner.name))
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        id_type, pg_type, collation = read_comparison(
            connection, tables, dataset.inherited.get(name, name), column.pg_type
        )
    if id_type is None:
        cause = (
            f"the column {name}, which identifies a person, has the type {column.pg_type}. An erasure cannot compare "
            "values of that type"
        )
        raise errors.SchemaMismatch("search", dataset.name, cause, _TABLE_TYPES)
    trash_names = _read_trash_names(stores, dataset, column) if dataset.is_tiered else ()
    lake_names = {stored.field_id: stored.name for stored in layout.stored}
    return SubjectColumn(dataset, name, id_type, pg_type, collation, trash_names, lake_names, column.unknown_until)


def _read_trash_names(stores: Stores, dataset: Dataset, column: Column) -> tuple[str, ...]:
    """List a column's current and former names. Names that another column has also used come last."""
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        warm_name = tagged_columns(connection, partitions.warm_parent(dataset.name)).get(column.field_id)
        history = column_history(connection, dataset.name) if warm_name else []
    if warm_name not in (None, column.name):
        cause = f"the renamed column {column.name} is still called {warm_name} in the tables of moved rows"
        raise errors.SchemaMismatch(
            "search", dataset.name, cause, "Run `tiering install` to rename the column there too."
        )

    names = [column.name]
    other_entries = [entry for field_id, entry in history if field_id != column.field_id]
    for entry in sorted(entry for field_id, entry in history if field_id == column.field_id):
        has_same_type = entry.endswith(f" {column.pg_type}")
        names.append(entry.removesuffix(f" {column.pg_type}") if has_same_type else entry.partition(" ")[0])

    def is_shared(name: str) -> bool:
        return any(entry.startswith(f"{name} ") for entry in other_entries)

    return tuple(sorted(dict.fromkeys(names), key=is_shared))


def _describe_link(stores: Stores, child: Dataset, parent: Dataset, layout: ColumnLayout) -> ParentLink:
    with stores.hot.transaction("describe", child.name, read_only=True) as connection:
        key = foreign_key(connection, child)
    # In a composite key, the row's own number usually follows the tenant, and precedes the time.
    pairs = list(zip(key.columns, key.referenced, strict=True))
    name, parent_name = max(reversed(pairs), key=lambda pair: pair[1] != parent.time_column)
    own_column = _describe_column(stores, child, layout, name)
    parent_column = _describe_column(stores, parent, read_layout(stores, parent), parent_name)
    if own_column.collation or parent_column.collation:
        raise errors.SchemaMismatch(
            "search",
            child.name,
            "the collation of the foreign key treats different strings as equal, so child rows cannot be matched "
            "reliably with their parent rows",
        )
    return ParentLink(replace(own_column, is_foreign_key=True), parent_column, len(pairs) > 1)


def _find_stale_values(stores: Stores, layout: ColumnLayout, subject: SubjectColumn) -> tuple[str, str] | None:
    """Return a message and advice if a migration changed the person ID column, but not in the moved rows. Otherwise
    None.
    """
    dataset = subject.dataset
    begins = [record.unit.begin for record in list_moved_units(stores, dataset)] if dataset.is_tiered else []
    if not begins:
        return None
    if subject.unknown_until and min(begins) < subject.unknown_until:
        cause = f"rows before {format_time(subject.unknown_until)} moved before {subject.name} was added and filled"
        return cause, describe_filling(dataset.name, subject.name)
    state = read_change_state(stores, dataset)
    if state.facts.columns and not layout.is_dropped and is_altered(stores, dataset, state):
        state = inspect_table(stores, dataset, layout).state
    changes = [change for change in state.changes if subject.lake_names.get(change.field_id) == subject.name]
    return describe_changes(dataset, layout, changes) if changes else None


def _survey_collection(stores: Stores, dataset: Dataset, survey: SubjectSurvey) -> None:
    columns = document_columns(dataset)
    if any(column.name == dataset.subject and column.kind in (Kind.BOOL, Kind.TIMESTAMPTZ) for column in columns):
        cause = (
            f"the field {dataset.subject}, which identifies a person, is declared as a date or bool. An erasure "
            "cannot compare values of that type"
        )
        raise errors.SchemaMismatch("search", dataset.name, cause, _FIELD_TYPES)

    collation = ""
    if stores.has_hot_mongo:
        collation = _inspect_hot_documents(stores, dataset, survey)
    else:
        may_have_rows = dataset.collection or list_moved_units(stores, dataset)
        effect = SubjectEffect.INCOMPLETE if may_have_rows else SubjectEffect.ABSENT
        survey.report(dataset, effect, "no MongoDB server is configured", "Set TIERING_HOT_MONGO_URL.")
    lake_names = {column.field_id: column.name for column in columns}
    survey.subjects[dataset.name] = SubjectColumn(dataset, dataset.subject, collation=collation, lake_names=lake_names)


def _inspect_hot_documents(stores: Stores, dataset: Dataset, survey: SubjectSurvey) -> str:
    """Check that a sample of a collection's person IDs has types that an erasure can compare, and return the
    collation.
    """
    # Deferred, because they load MongoDB's driver.
    from tiering.stores.bson.subjects import identify_value, values_at
    from tiering.stores.mongo.subjects import sample_field

    path = subject_path(dataset)
    options = stores.hot_documents.collection_options(dataset.hot_collection)
    if options is None and dataset.collection:
        cause = f"there is no collection {dataset.collection}"
        survey.report(
            dataset, SubjectEffect.INCOMPLETE, cause, "Create the collection, or correct its name in the policy file."
        )
    documents = sample_field(stores.hot_documents, dataset.hot_collection, path)
    values = list(values_at(documents, path.split(".")))
    for space, text in identify_value(values, IdType.TEXT):
        if space == IdType.UNSUPPORTED:
            cause = (
                f"the field {path}, which identifies a person, has values of the type {text}. An erasure cannot "
                "compare values of that type"
            )
            raise errors.SchemaMismatch("search", dataset.name, cause, _FIELD_TYPES)
    if documents and not values:
        cause = f"no sampled document of {dataset.hot_collection} has the field {path}, which should identify a person"
        survey.report(dataset, SubjectEffect.DOUBTFUL, cause, "Check the field's path in the policy file.")
    collation = {name: value for name, value in (options or {}).get("collation", {}).items() if name != "version"}
    return json.dumps(collation, sort_keys=True) if collation else ""
