"""Inspect existing databases for `tiering init`. Read-only.

Each drafted dataset goes through the policy's parser and the checks of `tiering install`, so the report and the
installation cannot disagree.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.schema.hot_table import find_problems
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.model import Dataset, Span, TimeFormat
from tiering.model.document_time import TimeField
from tiering.onboarding.plan import candidates
from tiering.onboarding.plan.candidates import CandidateFinding, TieringCandidate, TimeColumn
from tiering.onboarding.plan.draft import CLASS_NAME, trial_policy
from tiering.onboarding.stores import sampling
from tiering.onboarding.stores.reflection import DatabaseReflection, open_reflection
from tiering.policy.parser import parse_policies
from tiering.policy.spans import unit_bounds
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.postgres.connection import Postgres, map_errors
from tiering.stores.postgres.rows.catalog import referencing_keys
from tiering.stores.postgres.rows.children import hot_columns

_NO_TIME = CandidateFinding(
    "nothing in it looks like the time at which a row was created", "If a column is, add it by hand.", True
)


def inspect_databases(
    postgres_url: SecretStr | None,
    mongo_url: SecretStr | None,
    only: Collection[str],
    size_bytes_min: int,
    zone: str,
    progress: Callable[[str, int], None] = lambda name, total: None,
) -> list[TieringCandidate]:
    """Inspect the tables and collections in `only`, or else all of at least that size. The largest comes first.

    `zone` is proposed for times that have none.

    Raises:
        BadArgument: a name in `only` does not exist.
    """
    with ExitStack() as stack:
        database = (
            stack.enter_context(open_reflection(Postgres(postgres_url, "hot PostgreSQL"))) if postgres_url else None
        )
        server = stack.enter_context(closing(MongoDatabase(mongo_url, "hot MongoDB"))) if mongo_url else None
        all_candidates = [
            *(database.tables.values() if database else ()),
            *(sampling.list_collections(server) if server else ()),
        ]
        for name in sorted(set(only).difference(*map(_accepted_names, all_candidates))):
            raise errors.BadArgument("inspect", name, "no such table or collection", "Letter case counts.")
        selection = [
            candidate
            for candidate in all_candidates
            if (_accepted_names(candidate) & {*only} if only else candidate.size_bytes >= size_bytes_min)
        ]
        selection.sort(key=lambda candidate: (-candidate.size_bytes, candidate.name))
        inspection = _Inspection(zone)
        for candidate in selection:
            with _record_errors(candidate):
                if database and candidate.kind == "table":
                    inspection.inspect_table(database, candidate)
                elif server:
                    inspection.inspect_collection(server, candidate)
            progress(candidate.name, len(selection))
    return [candidate for candidate in selection if candidate.name not in inspection.children]


def _accepted_names(candidate: TieringCandidate) -> set[str]:
    return {candidate.name, candidate.name.split(".", 1)[-1]} if candidate.kind == "table" else {candidate.name}


@contextmanager
def _record_errors(candidate: TieringCandidate) -> Iterator[None]:
    """Turn an error that concerns one candidate, such as a missing right, into a finding."""
    try:
        with map_errors("inspect", candidate.name):
            yield
    except (errors.PermanentError, errors.CommitConflict) as exc:
        candidate.findings.append(CandidateFinding(exc.cause, exc.hint, True))


@dataclass
class _Inspection:
    """Fills in candidates, and remembers the dataset names and child tables that earlier ones have taken."""

    zone: str
    names: set[str] = field(default_factory=set)
    children: set[str] = field(default_factory=set)

    def inspect_table(self, database: DatabaseReflection, candidate: TieringCandidate) -> None:
        """Draft a table's dataset with those of its children, and list their findings."""
        columns, dimension = list(database.time_columns(candidate.name)), database.partition_column(candidate.name)
        times = [column for column in columns if column.name == dimension] or candidates.rank_time_columns(columns)
        if not times:
            candidate.findings.append(_NO_TIME)
            return
        if not (key := database.read_keys(candidate.name).key):
            remedy = "Write the columns that identify a row as `key`."
            candidate.findings.append(CandidateFinding("it has no primary key or unique index", remedy, True))
        self._draft_entry(candidate, times[0], key or [times[0].name])
        self._add_children(database, candidate)
        datasets = parse_policies(trial_policy(candidate), "the draft").datasets
        candidate.days = database.count_days(datasets[0])
        candidate.row_count = round(sum(candidate.days.values()))
        self._complete_entry(candidate, times)
        for member, dataset in zip(candidate.family, datasets, strict=True):
            member.findings += dict.fromkeys(_table_findings(database, dataset))

    def inspect_collection(self, server: MongoDatabase, candidate: TieringCandidate) -> None:
        """Draft a collection's dataset, and list its findings."""
        documents, indexes = sampling.sample_documents(server, candidate.name), server.indexes(candidate.name)
        times = candidates.rank_time_columns(
            list(_time_fields(documents, {next(iter(index["key"])) for index in indexes}))
        )
        if not times:
            candidate.findings.append(_NO_TIME)
            return
        self._draft_entry(candidate, times[0], ["_id"])
        parse_policies(trial_policy(candidate), "the draft")
        time = TimeField(times[0].name, times[0].format, self.zone)
        instants = (time.instant(document.get(time.name)) for document in documents)
        days = Counter[datetime | None](at and unit_bounds(at, Span(days=1))[0] for at in instants)
        candidate.days = {day: count / len(documents) * max(1, candidate.row_count) for day, count in days.items()}
        self._complete_entry(candidate, times)
        candidate.findings += _collection_findings(candidate.name, time.name, indexes, sampling.list_options(server))

    def _assign_name(self, candidate: TieringCandidate) -> None:
        candidate.dataset = candidates.dataset_name(candidate.name, self.names)
        self.names.add(candidate.dataset)

    def _draft_entry(self, candidate: TieringCandidate, time: TimeColumn, key: list[str]) -> None:
        self._assign_name(candidate)
        source = {"class": CLASS_NAME, candidate.kind: candidate.name}
        candidate.entry = {**source, **candidates.time_entry(time, self.zone), "key": key, "unit": "1mo"}

    def _complete_entry(self, candidate: TieringCandidate, times: Sequence[TimeColumn]) -> None:
        candidate.entry["unit"] = str(candidates.unit_length(candidate))
        candidate.findings += candidates.time_findings(candidate, times, self.zone)

    def _add_children(self, database: DatabaseReflection, parent: TieringCandidate) -> None:
        """Add the tables that evidently belong to it: they have no time, and cascade from it or refer to no other."""
        for name in (reference.table for reference in referencing_keys(database.connection, parent.name)):
            if name in self.children or name not in database.tables or database.partition_column(name):
                continue
            structure = database.read_keys(name)
            owners = [table for table, cascades in structure.parents if cascades or len(structure.parents) == 1]
            if (
                structure.key
                and owners == [parent.name]
                and not candidates.rank_time_columns(list(database.time_columns(name)))
            ):
                entry = {"parent": parent.dataset, "table": name, "key": structure.key}
                child = replace(database.tables[name], entry=entry, findings=[], children=[])
                self._assign_name(child)
                self.children.add(name)
                parent.children.append(child)
                self._add_children(database, child)


def _table_findings(database: DatabaseReflection, dataset: Dataset) -> Iterator[CandidateFinding]:
    connection, structure = database.connection, database.read_keys(dataset.table)
    columns = plan_columns([column[1:] for column in hot_columns(connection, dataset)])
    yield from (CandidateFinding(*problem, True) for problem in find_problems(connection, dataset, columns))
    table_layout = table_layout_of(connection, dataset)
    for obstacle in table_layout.find_obstacles(connection):
        yield CandidateFinding(obstacle.cause, obstacle.remedy, obstacle.is_blocking)
    if not dataset.parent:
        yield from (CandidateFinding(*problem) for problem in table_layout.find_unmovable(connection))
    yield from _view_findings(database.list_views(dataset.table))
    yield from _unique_index_findings(
        [name for name, columns in structure.unique.items() if dataset.time_column not in columns]
    )
    if parents := sorted({table for table, _ in structure.parents} - {dataset.parent and dataset.parent.table}):
        remedy = "A row cannot come back while the row that it refers to is missing."
        yield CandidateFinding(f"its foreign keys to {', '.join(parents)} will not cover rows that have moved", remedy)


def _collection_findings(
    name: str, time: str, indexes: Sequence[Mapping[str, Any]], options: Mapping[str, Mapping[str, Any]]
) -> Iterator[CandidateFinding]:
    for kind in (kind for kind in ("capped", "timeseries") if options[name].get(kind)):
        yield CandidateFinding(f"documents cannot be moved out of a {kind} collection", "Use an ordinary one.", True)
    for index in (index["name"] for index in indexes if "expireAfterSeconds" in index):
        yield CandidateFinding(
            f"the TTL index {index} deletes only documents that have not moved", "Use `retention` instead."
        )
    if not any(list(index["key"]) == [time, "_id"] for index in indexes):
        yield CandidateFinding(f"`tiering install` will build an index on ({time}, _id)")
    yield from _view_findings(
        sorted(view for view, view_options in options.items() if view_options.get("viewOn") == name)
    )
    yield from _unique_index_findings([index["name"] for index in indexes if index.get("unique")])


def _view_findings(names: Sequence[str]) -> Iterator[CandidateFinding]:
    if names:
        remedy = "Run reports over all history with `tiering query`."
        yield CandidateFinding(f"views will not show rows that have moved: {', '.join(names)}", remedy)


def _unique_index_findings(names: Sequence[str]) -> Iterator[CandidateFinding]:
    if names:
        remedy = "A row cannot come back while another has its value."
        yield CandidateFinding(f"unique indexes will not cover rows that have moved: {', '.join(names)}", remedy)


def _time_fields(documents: Sequence[Mapping[str, Any]], indexed_fields: Collection[str]) -> Iterator[TimeColumn]:
    """Yield the fields that have a time in at least half of the documents, each with the format that reads most."""
    for name, count in sorted(Counter(name for document in documents for name in document).items()):
        if 2 * count < len(documents):
            continue
        values = [document[name] for document in documents if name in document]
        epoch = candidates.epoch_format(
            [v for v in values if isinstance(v, int | float) and v and candidates.may_be_time(name)]
        )
        readings = [
            TimeField(name, time_format) for time_format in (TimeFormat.DATE, epoch, TimeFormat.ISO) if time_format
        ]
        readings.append(TimeField(name, TimeFormat.ISO, "UTC"))
        dated_counts = {reading: sum(reading.micros(value) is not None for value in values) for reading in readings}
        best_reading = max(dated_counts, key=dated_counts.__getitem__)
        if 2 * dated_counts[best_reading] >= len(documents):
            yield TimeColumn(
                name,
                best_reading.format,
                bool(best_reading.zone),
                dated_counts[best_reading] == len(documents),
                name in indexed_fields,
            )
