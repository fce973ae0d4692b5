"""Inspect existing databases for `tiering init`, to find tables and collections worth tiering.

Nothing is written to the databases. Each proposed dataset goes through the policy file's parser and the checks of
`tiering install`, so the report agrees with what an installation would do.
"""

from __future__ import annotations

import logging
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime

from pydantic import SecretStr

from tiering import errors
from tiering.lifecycle import sample_table
from tiering.lifecycle.documents import survey_collections
from tiering.lifecycle.plan import CopyProfile, plan_columns, refuse_taken_names
from tiering.lifecycle.schema import find_problems, table_layout_of
from tiering.lifecycle.space import read_table_profile, size_documents, size_table_rows
from tiering.model import Dataset, Span
from tiering.model.document_time import TimeField, time_field
from tiering.model.text import abbreviate
from tiering.onboarding.children import find_chains, find_referring_tables
from tiering.onboarding.plan import candidates, time_columns
from tiering.onboarding.plan.candidates import CandidateFinding, TieringCandidate
from tiering.onboarding.plan.document_fields import draft_fields, has_late_documents
from tiering.onboarding.plan.draft import CLASS_NAME, inline_entry, trial_policy
from tiering.onboarding.plan.names import Source, datasets_by_source, name_datasets
from tiering.onboarding.plan.request import DraftRequest
from tiering.onboarding.plan.status import suggest_move_when
from tiering.onboarding.plan.subjects import suggest_subject
from tiering.onboarding.plan.time_columns import TimeColumn
from tiering.onboarding.stores import sampling
from tiering.onboarding.stores.reflection import DatabaseReflection, open_reflection
from tiering.policy.obstacles import Obstacle
from tiering.policy.parser import parse_policies
from tiering.policy.spans import is_never_longer, unit_bounds
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.indexes import Index, find_missing, time_index
from tiering.stores.mongo.obstacles import (
    find_move_obstacles,
    find_obstacles,
    find_type_obstacles,
    find_validator_obstacles,
)
from tiering.stores.mongo.ttl import list_ttl_indexes, retention_of
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import Postgres, map_errors
from tiering.stores.postgres.hypertables import chunks as hypertable
from tiering.stores.postgres.moved_keys.constraints import describe_refused_deletes
from tiering.stores.postgres.owner_partitions import is_hypertable
from tiering.stores.postgres.ownership import find_foreign_names
from tiering.stores.postgres.rows import in_place
from tiering.stores.postgres.rows.catalog import is_heap, moves_by_rows, referencing_keys
from tiering.stores.postgres.rows.children import hot_columns
from tiering.stores.postgres.rows.links import drop_constraints_hint
from tiering.stores.postgres.rows.obstacles import find_key_obstacles
from tiering.stores.postgres.subjects import read_comparison

log = logging.getLogger(__name__)


def inspect_databases(
    postgres_url: SecretStr | None,
    mongo_url: SecretStr | None,
    request: DraftRequest,
    progress: Callable[[str, int], None] = lambda name, total: None,
    existing_datasets: Sequence[Dataset] = (),
    may_redraft: Callable[[Dataset], bool] | None = None,
) -> list[TieringCandidate]:
    """Inspect tables and collections as candidates for tiering, and return them largest first.

    Tables and collections that belong to `existing_datasets` are skipped, unless `may_redraft` accepts their
    dataset. A child is only drafted again together with its topmost parent.

    Raises:
        BadArgument: A name in the request does not exist, or a chosen column does not contain times.
    """
    only = request.names
    time_names = request.time_names
    with ExitStack() as stack:
        database, server, all_candidates = _connect(stack, postgres_url, mongo_url, request)
        stated_times = {
            candidate.name: column
            for name, column in time_names.items()
            for candidate in all_candidates
            if name in candidate.accepted_names
        }
        selection = [
            candidate
            for candidate in all_candidates
            if candidate.name in stated_times
            or (candidate.accepted_names & {*only} if only else candidate.size_bytes >= request.size_bytes_min)
        ]
        existing = datasets_by_source(existing_datasets)
        if may_redraft:
            named = [existing.get((candidate.kind, candidate.name)) for candidate in selection]
            redrafted = {dataset.name for dataset in named if dataset and not dataset.parent and may_redraft(dataset)}
            existing = {source: dataset for source, dataset in existing.items() if dataset.root.name not in redrafted}
        selection = [candidate for candidate in selection if (candidate.kind, candidate.name) not in existing]
        selection.sort(key=lambda candidate: (-candidate.size_bytes, candidate.name))
        names = name_datasets([(candidate.kind, candidate.name) for candidate in all_candidates], existing_datasets)
        inspection = _Inspection(request, stated_times, names, existing)
        for candidate in selection:
            with _record_errors(candidate):
                if database and candidate.kind == "table":
                    inspection.inspect_table(database, candidate)
                elif server:
                    inspection.inspect_collection(server, candidate)
            progress(candidate.name, len(selection))
    return candidates.resolve_overlaps(selection)


def _connect(
    stack: ExitStack, postgres_url: SecretStr | None, mongo_url: SecretStr | None, request: DraftRequest
) -> tuple[DatabaseReflection | None, MongoDatabase | None, list[TieringCandidate]]:
    """Connect to the servers, and list their tables and collections.

    A server need not answer if the other one has all the names in the request.
    """
    database = None
    server = None
    found: list[TieringCandidate] = []
    failures = []

    def find_missing_names() -> list[str]:
        names = {*request.names, *request.time_names, *request.children}
        return sorted(names.difference(*(candidate.accepted_names for candidate in found)))

    if postgres_url:
        try:
            database = stack.enter_context(open_reflection(Postgres(postgres_url, "hot PostgreSQL"), request))
            found += database.tables.values()
        except errors.TieringError as exc:
            failures.append(exc)
    if mongo_url and (find_missing_names() or not request.names):
        try:
            server = stack.enter_context(closing(MongoDatabase(mongo_url, "hot MongoDB")))
            found += sampling.list_collections(server, request.names)
        except errors.TieringError as exc:
            failures.append(exc)
    missing_names = find_missing_names()
    if failures and (missing_names or not request.names):
        raise failures[0]
    if missing_names:
        raise _unknown_name_error(database, missing_names[0])
    for failure in failures:
        log.warning("%s was not searched for these names: %s", failure.subject, failure.cause)
    return database, server, found


def _unknown_name_error(database: DatabaseReflection | None, name: str) -> errors.BadArgument:
    root = database.find_root_table(name) if database else None
    if root is None:
        return errors.BadArgument(
            "inspect",
            name,
            "the database has no such table or collection",
            "Check the spelling. Names are case-sensitive.",
        )
    table, is_partition = root
    cause = f"this table is a partition of {table}" if is_partition else f"this table inherits from {table}"
    hint = f"Specify {table} instead. To tier {name} alone, add its dataset to the policy file by hand."
    return errors.BadArgument("inspect", name, cause, hint)


@contextmanager
def _record_errors(candidate: TieringCandidate) -> Iterator[None]:
    """Catch an error while inspecting one table, such as a missing privilege, and add it to that table's report."""
    try:
        with map_errors("inspect", candidate.name):
            yield
    except errors.BadArgument:
        raise
    except (errors.PermanentError, errors.CommitConflict) as exc:
        candidate.findings.append(CandidateFinding(exc.cause, exc.hint, True))


@dataclass
class _Inspection:
    """Inspects tables and collections, drafts their policy entries, and notes problems with tiering them.

    `existing` contains the datasets of the policy file to which the candidates will be added.
    """

    request: DraftRequest
    stated_times: Mapping[str, str]
    dataset_names: Mapping[Source, str]
    existing: Mapping[Source, Dataset]

    def inspect_table(self, database: DatabaseReflection, candidate: TieringCandidate) -> None:
        """Draft the policy entries for a table and its child tables, and note any problems with tiering them."""
        table = candidate.name
        if parent := self._find_tiered_parent(database, table):
            # A new child changes what leaves with an existing dataset, so that is left to the owner.
            entry = inline_entry(self._draft_child(database, table, parent.name))
            remedy = (
                f"If its rows may be moved together with the rows of that dataset, add `{entry}` to the policy file "
                "by hand."
            )
            candidate.findings.append(CandidateFinding(f"this table refers to the dataset {parent.name}", remedy, True))
            return
        if not (time := self._choose_time(candidate, database.time_columns(table), database.partition_column(table))):
            return
        self._assign_name(candidate)
        has_all_children = self._add_children(database, candidate, time)
        for key in find_chains(database, table, time):
            text = (
                f"{key.name} joins most rows into long chains, and a chain that spans several time ranges is never "
                "moved"
            )
            remedy = f"Run {drop_constraints_hint([key])}, and draft again. The columns can stay."
            candidate.findings.append(CandidateFinding(text, remedy, True))
        # A row that replaced a moved one by its natural key would orphan that row's children.
        natural_key = [] if candidate.children else database.natural_key(table, time.name)
        self._draft_entry(candidate, time, natural_key or database.read_keys(table).key)
        datasets = parse_policies(trial_policy(candidate), "the draft").datasets
        candidate.days = database.count_days(datasets[0])
        candidate.row_count = round(sum(candidate.days.values()))
        chunks = hypertable.list_chunks(database.connection, datasets[0])
        candidate.chunk_unit = hypertable.find_fitting_unit(chunks)
        if candidate.chunk_unit and hypertable.list_batch_tables(chunks):
            candidate.exports_chunks = hypertable.can_drop_chunks(database.connection, table)
        if not chunks and not candidate.children and is_heap(database.connection, table):
            candidate.allows_in_place = not in_place.find_obstacle(database.connection, datasets[0])
        parts = partitions.list_partitions(database.connection, datasets[0], table)
        candidate.partition_bounds = [(part.begin, part.end) for part in parts if part.begin and part.end]
        self._complete_entry(candidate, time)
        if chunks:  # the findings of a hypertable depend on its unit and age
            datasets = parse_policies(trial_policy(candidate, self.request.age.span), "the draft").datasets
        for member, dataset in zip(candidate.family, datasets, strict=True):
            member.findings += dict.fromkeys(_table_findings(database, dataset))
            self._add_inventory(database, member, dataset, reports_keys=has_all_children)
            member.profile = read_table_profile(database.connection, dataset, is_one_database=True)
            # Without a sample, as of compressed chunks, the estimates follow from the size on disk.
            with suppress(errors.PermanentError), map_errors("sample", member.name):
                sample = sample_table(database.connection, member.name, () if dataset.append_only else dataset.key)
                member.sizes = size_table_rows(database.server, dataset, sample)

    def inspect_collection(self, server: MongoDatabase, candidate: TieringCandidate) -> None:
        """Draft the policy entry for a MongoDB collection, and note any problems with tiering it."""
        options = server.collection_options(candidate.name) or {}
        self._add_obstacles(candidate, find_type_obstacles(server, candidate.name, options))
        if candidate.findings:
            return
        documents = sampling.sample_documents(server.collection(candidate.name))
        indexes = server.indexes(candidate.name)
        fields = list(time_columns.find_time_fields(documents, {name for index in indexes for name in index["key"]}))
        if candidate.name not in self.stated_times:
            fields = time_columns.shortlist_fields(fields)
        if not (column := self._choose_time(candidate, fields)):
            return
        self._assign_name(candidate)
        self._draft_entry(candidate, column, ["_id"])
        _add_fields(server, candidate)
        self._add_retention(server, candidate)
        time = TimeField(column.name, column.format, self.request.zone)
        if has_late_documents(documents, time, self.request.age.span):
            candidate.entry["late"] = "accept"
            text = "some documents were inserted long after their time, so the draft has `late: accept`"
            remedy = "If that no longer happens, remove the key. MongoDB then refuses writes to moved documents."
            candidate.findings.append(CandidateFinding(text, remedy))
        dataset = _parse_entry(candidate)
        instants = (time.instant(document.get(time.name)) for document in documents)
        days = Counter[datetime | None](at and unit_bounds(at, Span(days=1))[0] for at in instants)
        candidate.days = {day: count / len(documents) * max(1, candidate.row_count) for day, count in days.items()}
        self._complete_entry(candidate, column)
        self._add_collection_findings(server, candidate, dataset, indexes)
        paths = set[str]().union(*documents, *(index["key"] for index in indexes))
        candidate.findings += suggest_subject(paths, is_collection=True, fields=dataset.fields)
        candidate.findings += suggest_move_when(paths, is_collection=True)
        candidate.profile = CopyProfile(hot_copies=1, writes_oplog=server.has_transactions)  # to the trash
        with suppress(errors.PermanentError):
            candidate.sizes = size_documents(server, candidate.name, dataset)

    def _add_retention(self, server: MongoDatabase, candidate: TieringCandidate) -> None:
        """Propose the expiry of a TTL index on the time field as the dataset's retention.

        The index itself cannot delete documents that have moved.
        """
        for index in list_ttl_indexes(server, candidate.name):
            if not (retention := retention_of(index, _parse_entry(candidate))):
                continue
            if not is_never_longer(self.request.age.span, retention):
                text = f"the TTL index {index['name']} deletes documents within {retention}, before they go to the lake"
                candidate.findings.append(CandidateFinding(text, "Choose a lower age, or drop the index.", True))
            else:
                candidate.entry["overrides"] = {"retention": str(retention)}
                text = f"the retention of {retention} was taken from the TTL index {index['name']}"
                remedy = f"To keep moved documents longer, edit `overrides`, and acknowledge `ttl:{index['name']}`."
                candidate.findings.append(CandidateFinding(text, remedy, needs_decision=True))

    def _choose_time(
        self, candidate: TieringCandidate, columns: Sequence[TimeColumn], partition_column: str | None = None
    ) -> TimeColumn | None:
        """Choose the column that determines a row's age, or return None if no column is suitable.

        The user's choice comes first, then the partition column, and then the best column in a sample. If the choice is
        doubtful, the table is reported as blocked until the user confirms a column.
        """
        by_name = {column.name: column for column in columns}
        if name := self.stated_times.get(candidate.name):
            if name not in by_name:
                hint = (
                    "Choose a column with dates, timestamps, epoch numbers or time-ordered keys. Candidates: "
                    f"{', '.join(by_name) or 'none'}."
                )
                raise errors.BadArgument("inspect", candidate.name, f"there is no column {name} with times", hint)
            return by_name[name]
        if partition_column in by_name and not by_name[partition_column].is_plain_number:
            return by_name[partition_column]
        if time_columns.HISTORY_COLUMN in by_name:
            return by_name[time_columns.HISTORY_COLUMN]
        option = f"`--time-column {shlex.quote(f'{candidate.name}=COLUMN')}`"
        if not (times := time_columns.rank_time_columns(columns)):
            text = "no column looks like the time at which a row was created"
            remedy = f"If {' or '.join(by_name)} holds that time, draft again with {option}." if by_name else ""
            candidate.findings.append(CandidateFinding(text, remedy, True))
            return None
        if doubt := time_columns.find_doubt(times):
            remedy = f"Draft again with {option}, to confirm this column or to choose another column."
            candidate.findings.append(CandidateFinding(f"{times[0].name} may be the wrong time: {doubt}", remedy, True))
        elif other_names := ", ".join(other.name for other in times[1:]):
            text = f"{times[0].name} was chosen as the time, and not {other_names}"
            remedy = f"If that is wrong, draft again with {option}."
            candidate.findings.append(CandidateFinding(text, remedy, needs_decision=True))
        return times[0]

    def _assign_name(self, candidate: TieringCandidate) -> None:
        candidate.dataset = self.dataset_names[candidate.kind, candidate.name]

    def _find_tiered_parent(self, database: DatabaseReflection, table: str) -> Dataset | None:
        for reference in database.read_keys(table).references if self.existing else ():
            parent = self.existing.get(("table", reference.parent))
            if parent and parent.is_tiered:
                return parent
        return None

    def _draft_child(self, database: DatabaseReflection, table: str, parent: str) -> TieringCandidate:
        entry = {"parent": parent, "table": table, **_key_entry(database.read_keys(table).key)}
        child = replace(database.tables[table], entry=entry, findings=[], children=[])
        self._assign_name(child)
        return child

    def _draft_entry(self, candidate: TieringCandidate, time: TimeColumn, key: list[str]) -> None:
        source = {"class": CLASS_NAME, candidate.kind: candidate.name}
        candidate.entry = {
            **source,
            **time_columns.time_entry(time, self.request.zone),
            **_key_entry(key),
            "unit": "1mo",
        }

    def _complete_entry(self, candidate: TieringCandidate, time: TimeColumn) -> None:
        age = None if candidate.partition_bounds else self.request.age.span
        candidate.entry["unit"] = str(candidates.unit_length(candidate, age))
        candidate.findings += time_columns.time_findings(candidate, time, self.request.zone)

    def _add_children(self, database: DatabaseReflection, root: TieringCandidate, time: TimeColumn) -> bool:
        """Add the child tables whose rows can be moved with `root`, and report each referring table that cannot be.

        Return False if such a report also covers the foreign key, so that no other finding has to.
        """
        members = {root.name: root}
        has_all_children = True
        for table in find_referring_tables(database, root.name, time, self.stated_times, self.request):
            parent = members[table.parent]
            child = self._draft_child(database, table.name, parent.dataset)
            if ("table", table.name) in self.existing:
                text = f"{table.name} refers to this table, and is already the dataset {child.dataset}"
                parent.findings.append(CandidateFinding(text, "Untier and remove that dataset first.", True))
                members[table.name] = child  # for the tables that refer to it in turn
            elif table.objection:
                text = f"{table.name} was not drafted as a child: {table.objection}"
                keys = [key for key in referencing_keys(database.connection, parent.name) if key.table == child.name]
                remedy = (
                    f"To move its rows with their parents anyway, add `--child {shlex.quote(child.name)}`. "
                    f"Otherwise run {drop_constraints_hint(keys)}."
                )
                has_all_children = False
                parent.findings.append(CandidateFinding(text, remedy, True))
            else:
                members[table.name] = child
                parent.children.append(child)
                if table.is_empty:
                    text = "the table is empty, so its rows are assumed to be as old as their parent rows"
                    child.findings.append(CandidateFinding(text, "They will move with them.", needs_decision=True))
        return has_all_children

    def _add_obstacles(self, candidate: TieringCandidate, obstacles: Iterable[Obstacle]) -> None:
        """Report each obstacle, or add it to the entry's `acknowledge` if the user has accepted it."""
        for obstacle in obstacles:
            if obstacle.name and obstacle.name in self.request.acknowledged:
                candidate.entry["acknowledge"] = sorted({*candidate.entry.get("acknowledge", ()), obstacle.name})
                continue
            remedy = obstacle.remedy
            if obstacle.name and obstacle.is_blocking:
                remedy += f" The option `--acknowledge {shlex.quote(obstacle.name)}` writes that for you."
            candidate.findings.append(CandidateFinding(obstacle.cause, remedy, obstacle.is_blocking, True))

    def _add_inventory(
        self, database: DatabaseReflection, candidate: TieringCandidate, dataset: Dataset, *, reports_keys: bool
    ) -> None:
        """Add everything that prevents moving a table's rows, such as a DELETE trigger, to the table's report.

        The rows of partitions that cannot be moved are excluded from the estimated saving. If that is true of all rows,
        the table is reported as blocked.
        """
        obstacles = table_layout_of(database.connection, dataset).take_inventory(database.connection)
        if not reports_keys:
            key_obstacles = set(find_key_obstacles(database.connection, dataset))
            obstacles = [obstacle for obstacle in obstacles if not (obstacle.is_blocking and obstacle in key_obstacles)]
        self._add_obstacles(candidate, obstacles)
        for text in describe_refused_deletes(database.connection, dataset):
            candidate.findings.append(
                CandidateFinding(text[0].lower() + text[1:].removesuffix("."), needs_decision=True)
            )
        stuck_names = {obstacle.partition for obstacle in obstacles if obstacle.name not in self.request.acknowledged}
        days = {day for day in candidate.days if day}
        for part in partitions.list_partitions(database.connection, dataset, dataset.table):
            if part.name in stuck_names and part.begin and part.end:
                candidate.stuck_days |= {day for day in days if part.begin <= day < part.end}
        if days and days == candidate.stuck_days:
            candidate.findings.append(CandidateFinding("all of its rows are in partitions that cannot move", "", True))

    def _add_collection_findings(
        self, server: MongoDatabase, candidate: TieringCandidate, dataset: Dataset, indexes: Sequence[Index]
    ) -> None:
        ownership = survey_collections(server, server, dataset, recorded_names=(), is_installed=False)
        candidate.findings += _name_findings(dataset, [taken_name for _, taken_name in ownership.foreign])
        self._add_obstacles(candidate, find_obstacles(server, dataset, is_installed=ownership.is_installed))
        self._add_obstacles(candidate, find_move_obstacles(server, dataset))
        self._add_obstacles(candidate, find_validator_obstacles(server, dataset))
        candidate.findings += _collection_findings(server, dataset, indexes)


def _parse_entry(candidate: TieringCandidate) -> Dataset:
    return parse_policies(trial_policy(candidate), "the draft").datasets[0]


def _add_fields(server: MongoDatabase, candidate: TieringCandidate) -> None:
    fields, omitted_paths = draft_fields(sampling.sample_fields(server, candidate.name), _parse_entry(candidate))
    if fields:
        candidate.entry["fields"] = fields
        if _parse_entry(candidate).index:  # some names get an index by default, which the owner has not asked for
            candidate.entry["index"] = []
    if omitted_paths:
        text = f"some fields are kept, but get no column in queries: {abbreviate(omitted_paths)}"
        candidate.findings.append(CandidateFinding(text, "Add the fields that you need at the end of `fields`."))


def _key_entry(key: list[str]) -> dict[str, object]:
    return {"key": key} if key else {"append_only": True}


def _table_findings(database: DatabaseReflection, dataset: Dataset) -> Iterator[CandidateFinding]:
    connection = database.connection
    columns = plan_columns([column[1:] for column in hot_columns(connection, dataset)])
    yield from (CandidateFinding(*problem, True) for problem in find_problems(connection, dataset, columns))
    yield from _name_findings(dataset, find_foreign_names(connection, dataset.name, is_installed=False))
    yield from _view_findings(database.list_views(dataset.table))
    if dataset.append_only:
        remedy = "If some columns identify a row, write them as `key` instead."
        yield CandidateFinding(
            "the table has no key, so it is append-only: a row that is written again is kept twice", remedy
        )
    if not dataset.parent:
        types = {column.pg_type for column in columns}
        id_types = {pg_type: read_comparison(connection, (), "", pg_type)[0] for pg_type in types}
        yield from suggest_subject((c.name for c in columns if id_types[c.pg_type]), is_collection=False)
        if moves_by_rows(connection, dataset) and not is_hypertable(connection, dataset.table):
            yield from suggest_move_when((column.name for column in columns), is_collection=False)


def _name_findings(dataset: Dataset, taken_names: Sequence[str]) -> Iterator[CandidateFinding]:
    if taken_names:
        refusal = refuse_taken_names(dataset.name, taken_names)
        yield CandidateFinding(refusal.cause, refusal.hint, True)


def _collection_findings(
    server: MongoDatabase, dataset: Dataset, indexes: Sequence[Index]
) -> Iterator[CandidateFinding]:
    name = dataset.collection
    time = time_field(dataset)
    options = sampling.list_options(server)
    if find_missing([time_index(time)], indexes):
        yield CandidateFinding(f"`tiering install` will build an index on ({time.name}, _id)")
    yield from _view_findings(
        sorted(view for view, view_options in options.items() if view_options.get("viewOn") == name)
    )


def _view_findings(names: Sequence[str]) -> Iterator[CandidateFinding]:
    if names:
        remedy = "Run reports over all history with `tiering query SQL`."
        yield CandidateFinding(f"views will not show rows that have moved: {', '.join(names)}", remedy)
