"""Load files into the hot tier, each in one transaction and without loss of precision.

A file is validated in full before anything is written, and errors give line numbers. Its rows are then copied directly
into the hot table. If the copy hits a duplicate key or an invalid value, the rows are loaded through a staging table
instead, where PostgreSQL identifies the offending lines. Numbers are never converted to floats on the way. Rows that
are too old for the hot tier stay there until the next run that moves data between tiers.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, fields, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.context import select_datasets
from tiering.context.suite_files import load_suite
from tiering.ingest.cache_invalidation import invalidate_on_exit
from tiering.ingest.files.cache_keys import record_changed_rows
from tiering.ingest.files.feed import Progress, ignore_progress, try_copy_in, try_copy_raw
from tiering.ingest.files.formats import open_decompressed, open_sheets
from tiering.ingest.files.inference import infer_reader
from tiering.ingest.files.minute_bars import find_minute_names
from tiering.ingest.files.plan.columns import ColumnOptions
from tiering.ingest.files.plan.documents import declared_columns, field_paths
from tiering.ingest.files.plan.news import has_export_keys
from tiering.ingest.files.plan.values import Notation, are_exact
from tiering.ingest.files.plan.zones import require_zone
from tiering.ingest.files.reading import LoadTarget, TableReader
from tiering.ingest.files.sheet import abbreviate, map_file_errors
from tiering.ingest.files.staging import DryRun, has_late_rows, load_staged, make_units
from tiering.ingest.files.validate import ValidationSummary, require_no_rows, validate
from tiering.lifecycle import log_past_retention
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.planning import require_dataset
from tiering.model import Dataset, TimeFormat
from tiering.model.text import plural
from tiering.policy.spans import unit_bounds
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import identifier, map_errors
from tiering.stores.postgres.time_settings import read_database_times

CONFLICTS = ("refuse", "skip", "replace")
FILES_SHOWN = 10
SNIFFED_BYTES = 1 << 16


@dataclass(frozen=True, slots=True)
class Loaded:
    """The row counts of a load.

    Attributes:
        inserted: The number of rows whose key did not exist in any tier.
        unchanged: The number of rows that already existed with the same values, or that the file repeats.
        skipped: The number of conflicting rows that were left out (`on_conflict="skip"`).
        replaced: The number of conflicting rows that replaced a stored row (`on_conflict="replace"`).
        late: How many of the written rows belong to time ranges that were already moved. A later run moves them too.
    """

    dataset: str
    rows: int = 0
    inserted: int = 0
    unchanged: int = 0
    skipped: int = 0
    replaced: int = 0
    late: int = 0

    def __add__(self, other: Loaded) -> Loaded:
        """Add the counts of two loads."""
        counts = [field.name for field in fields(Loaded)][1:]
        return Loaded(self.dataset, *(getattr(self, name) + getattr(other, name) for name in counts))


@dataclass(frozen=True, slots=True)
class LoadedFile(Loaded):
    """The row counts of a loaded file, and the time range `[begin, end)` of its rows in whole hours, if that is
    known.
    """

    begin: datetime | None = None
    end: datetime | None = None


@dataclass(frozen=True, slots=True)
class ValidatedTable:
    """A table from an input file that has passed validation. `stamp` is the file's size and modification time at that
    point.
    """

    reader: TableReader
    summary: ValidationSummary
    stamp: tuple[int, int]


def load_file(
    stores: Stores,
    path: Path,
    dataset_name: str,
    *,
    constants: Mapping[str, str] | None = None,
    zone: str | None = None,
    on_conflict: str = "refuse",
    progress: Progress = ignore_progress,
) -> Loaded:
    """Validate a file and load it into a dataset. This skips the check that trade amounts fit the volumes and
    prices.
    """
    notation = Notation(zone=require_zone(zone) if zone else None)
    tables = validate_file(
        path,
        describe_target(stores, dataset_name),
        ColumnOptions(constants or {}, checks_amounts=False),
        notation,
        progress=progress,
    )
    return load(stores, tables, on_conflict)


def describe_target(stores: Stores, dataset_name: str) -> LoadTarget:
    """Describe the columns and quality rules of a dataset. Raises NotFound if it is unknown or not installed."""
    dataset = require_dataset(stores, dataset_name)
    if dataset.parent:
        cause = f"the table is a child of {dataset.parent.name}, and has no time column of its own"
        raise errors.BadArgument(
            "load into", dataset.name, cause, f"Load the file with PostgreSQL's COPY into {dataset.table}."
        )
    if dataset.append_only:
        cause = "the dataset is `append_only` and has no key, so Tiering cannot tell which rows are already loaded"
        raise errors.BadArgument(
            "load into", dataset.name, cause, f"Load the file with PostgreSQL's COPY into {dataset.table}."
        )
    if dataset.hot == "s3":
        hint = f"To upload a file, run `tiering files put {dataset.name} FILE`."
        raise errors.BadArgument("load into", dataset.name, "the dataset stores whole files instead of rows", hint)
    require_definition(stores, dataset)
    if dataset.hot == "mongodb":
        if dataset.time_format is TimeFormat.OBJECT_ID:
            raise errors.BadArgument(
                "load into",
                dataset.name,
                "the dataset takes its times from ObjectIds, which this command does not support",
                "Load the file with mongoimport.",
            )
        fields = declared_columns(dataset)
        return LoadTarget(dataset.name, dataset.time_column, fields, paths=field_paths(dataset), zone=dataset.time_zone)
    with stores.hot.transaction("describe", dataset.name) as connection:
        columns = partitions.described_columns(connection, partitions.hot_parent(dataset))
        times = read_database_times(connection)
    target = LoadTarget(
        dataset.name, dataset.time_column, columns, database_zone="" if times.is_utc else times.time_zone
    )
    with suppress(errors.PolicyError):  # a broken suite stops moves, not loads
        return replace(target, expectations=load_suite(dataset).expectations)
    return target


def is_vendor_news(path: Path) -> bool:
    """Return whether a JSON file contains news articles from a data vendor, rather than an export of a MongoDB
    collection.
    """
    with map_file_errors(path), open_decompressed(path) as stream:
        return not has_export_keys(bytes(stream.read(SNIFFED_BYTES)).decode("utf-8", "replace"))


def validate_file(
    path: Path,
    target: LoadTarget,
    options: ColumnOptions,
    notation: Notation,
    *,
    encoding: str = "",
    progress: Progress = ignore_progress,
) -> list[ValidatedTable]:
    """Parse and validate a file without writing. Return its tables; an archive or workbook can have several.

    Whatever `options`, `notation` and `encoding` leave unset is inferred from the file.

    Raises:
        NotFound: the file does not exist.
        SchemaMismatch: columns are missing or unknown, or values are invalid. The error gives their lines.
            Also if the file has rows, but none that would be loaded.
    """
    stamp = _file_stamp(path)
    tables = []
    sheets = open_sheets(path, encoding, options.sheets, options.skipped_rows, options.text_format)
    for sheet in sheets:
        try:
            reader = infer_reader(sheet, target, options, notation)
            summary = validate(reader, progress)
        except (errors.SchemaMismatch, errors.BadArgument) as exc:
            if sheet.lists:
                choices = " or ".join(f"--sheet {shlex.quote(name)}" for name in sheet.lists[:FILES_SHOWN])
                hint = f"The file was read as one row. If a list in it has the rows, use {choices}. {exc.hint}"
                raise type(exc)(exc.operation, exc.subject, exc.cause, hint) from None
            if len(sheets) == 1:
                raise
            subject = exc.subject if exc.subject == sheet.name else f"{exc.subject} in {sheet.name}"
            choices = " or ".join(f"--sheet {shlex.quote(other.member)}" for other in sheets[:FILES_SHOWN])
            hint = f"{exc.hint} To load one table at a time, use {choices}."
            raise type(exc)(exc.operation, subject, exc.cause, hint).with_summary(exc.summary) from None
        if options.skipped_rows:
            summary.remarks.append(f"--skip-rows left out the first {plural(options.skipped_rows, 'line')}")
        tables.append(ValidatedTable(replace(reader, sheet=replace(reader.sheet, head=())), summary, stamp))
    _require_unchanged_file(path, stamp)
    if not any(table.summary.rows for table in tables):
        for table in tables:
            require_no_rows(table.reader)
    return tables


def name_timeframes(stores: Stores, tables: Sequence[ValidatedTable]) -> list[ValidatedTable]:
    """Return the tables with numeric timeframes replaced by names, so that a bar length of `60` minutes is stored as
    `1h`.
    """
    named_tables = []
    for table in tables:
        hours = _hourly_counts(table.summary)
        names = find_minute_names(stores, table.reader, min(hours), max(hours) + timedelta(hours=1)) if hours else {}
        if not names:
            named_tables.append(table)
            continue
        finding = ", ".join(f"{number} read as {name}" for number, name in names.items())
        notation = replace(table.reader.notation, timeframes=tuple(names.items()))
        reader = replace(table.reader, notation=notation, inferred=table.reader.inferred | {"timeframe": finding})
        summary = replace(validate(reader, ignore_progress), remarks=table.summary.remarks)
        named_tables.append(ValidatedTable(reader, summary, table.stamp))
    return named_tables


def validate_files(
    paths: Sequence[Path],
    target: LoadTarget,
    options: ColumnOptions,
    notation: Notation,
    *,
    encoding: str = "",
    progress: Callable[[int, str], None] = lambda _rows, _name: None,
) -> list[list[ValidatedTable]]:
    """Validate several files like `validate_file`. `progress` also receives the file name.

    Raises:
        SchemaMismatch: some files are invalid. The error lists each with its problem.
    """
    files = []
    failures = []
    for path in paths:

        def advance(rows: int, name: str = path.name) -> None:
            progress(rows, name)

        try:
            files.append(validate_file(path, target, options, notation, encoding=encoding, progress=advance))
        except errors.SchemaMismatch as exc:
            failures.append(exc)
    if failures and len(paths) > 1:
        cause = abbreviate([f"{exc.subject}: {exc.cause}" for exc in failures[:FILES_SHOWN]], len(failures))
        raise errors.SchemaMismatch("load", f"{len(failures)} of {len(paths)} files", cause, failures[0].hint)
    if failures:
        raise failures[0]
    return files


def count_units(stores: Stores, tables: Sequence[ValidatedTable]) -> int:
    """Count the time ranges, and therefore the partitions, that the rows of these tables fall into."""
    dataset = require_dataset(stores, tables[0].reader.target.name)
    return len({unit_bounds(instant, dataset.unit) for instant in rows_by_hour(tables)})


def rows_by_hour(tables: Sequence[ValidatedTable]) -> dict[datetime, int]:
    """Count the rows of these tables by hour. A table is left out if some of its times can only be parsed by
    PostgreSQL.
    """
    counts = Counter[int]()
    for table in tables:
        if table.summary.hours is not None:
            counts.update(dict(table.summary.hours.tolist()))
    return _hours_to_timestamps(counts)


def load(
    stores: Stores,
    tables: Sequence[ValidatedTable],
    on_conflict: str = "refuse",
    progress: Progress = ignore_progress,
    on_partition: Callable[[str], None] = lambda _: None,
) -> Loaded:
    """Load the validated tables of one file in one transaction.

    `on_conflict` applies to rows whose key exists in any tier with other values: "refuse" the file, "skip" the row or
    "replace" the values of the file's columns. `on_partition` is called for each new partition; creating years of daily
    partitions takes minutes.

    Raises:
        SchemaMismatch: rows are invalid, duplicated or in conflict. The error gives their lines.
        InDeepArchive: a time range must be restored from S3 Deep Archive before its rows can be compared; the restore
            has been requested.
    """
    assert on_conflict in CONFLICTS
    dataset = require_dataset(stores, tables[0].reader.target.name)
    path = tables[0].reader.sheet.path
    if tables[0].reader.target.is_collection:
        check_file = partial(_require_unchanged_file, path, tables[0].stamp)
        return _load_collection(stores, dataset, tables, on_conflict, check_file)
    loaded = Loaded(dataset.name)
    # Create partitions first: the transaction's locks would block that.
    make_units(
        stores, dataset, {instant for table in tables for instant in _hourly_counts(table.summary)}, on_partition
    )
    with (
        invalidate_on_exit(stores, dataset) as changed_keys,
        closing(stores.hot.connect(f"load {path.name} into {dataset.name}")) as connection,
    ):
        for table in tables:
            subject = f"{table.reader.sheet.name} into {dataset.name}"
            with map_errors("load", subject):
                rows = _load_directly(stores, connection, dataset, table, subject, progress)
                if rows is not None:
                    loaded += Loaded(dataset.name, rows, inserted=rows)
                else:
                    counts = load_staged(stores, connection, dataset, table.reader, subject, on_conflict)
                    loaded += Loaded(dataset.name, **counts)
        with map_errors("load", path.name):
            if loaded.inserted or loaded.replaced:
                record_changed_rows(connection, changed_keys, [table.reader for table in tables], loaded.rows)
            _require_unchanged_file(path, tables[0].stamp)
            connection.commit()
    return loaded


def load_user_file(
    stores: Stores,
    path: Path,
    dataset: str,
    now: datetime,
    constants: Mapping[str, str],
    columns: Mapping[str, str],
    zone: str | None,
    on_conflict: str,
) -> LoadedFile:
    """Validate and load one file for a user's own Prefect flow. Log a warning about rows that are past their
    retention.
    """
    if on_conflict not in CONFLICTS:
        hint = f"Use one of {', '.join(CONFLICTS)}."
        raise errors.BadArgument("load", str(path), f"{on_conflict!r} is not a valid value for on_conflict", hint)
    notation = Notation(zone=require_zone(zone) if zone else None)
    datasets = select_datasets(stores.policies, dataset)
    tables = validate_file(path, describe_target(stores, dataset), ColumnOptions(constants, columns), notation)
    tables = name_timeframes(stores, tables)
    loaded = load(stores, tables, on_conflict)
    log_past_retention(stores, datasets, now)
    return _with_range(loaded, tables)


def _with_range(loaded: Loaded, tables: Sequence[ValidatedTable]) -> LoadedFile:
    """Add the time range of a file's tables to the counts of its load. Without rows, the range is empty."""
    if any(table.summary.hours is None for table in tables):
        return LoadedFile(**asdict(loaded))
    hours = [instant for table in tables for instant in _hourly_counts(table.summary)]
    epoch = datetime.fromtimestamp(0, UTC)
    begin, end = (min(hours), max(hours) + timedelta(hours=1)) if hours else (epoch, epoch)
    return LoadedFile(**asdict(loaded), begin=begin, end=end)


def dry_run_load(stores: Stores, tables: Sequence[ValidatedTable], on_conflict: str) -> tuple[Loaded, list[str]]:
    """Simulate loading the tables without changing any data, and return the row counts and any notes for the user.

    Invalid or conflicting rows raise SchemaMismatch, as in a real load.
    """
    dataset = require_dataset(stores, tables[0].reader.target.name)
    if tables[0].reader.target.is_collection:
        return _load_collection(stores, dataset, tables, on_conflict, None), []
    total = Loaded(dataset.name)
    dry_run = DryRun(is_shared=len(tables) > 1)
    with closing(stores.hot.connect(f"compare files with {dataset.name}")) as connection:
        for table in tables:
            subject = f"{table.reader.sheet.name} into {dataset.name}"
            with map_errors("load", subject):
                counts = load_staged(stores, connection, dataset, table.reader, subject, on_conflict, dry_run)
                connection.commit()  # drops the staging tables and releases the locks
            total += Loaded(dataset.name, **counts)
    return total, dry_run.notes


def _load_collection(
    stores: Stores,
    dataset: Dataset,
    tables: Sequence[ValidatedTable],
    on_conflict: str,
    before_writing: Callable[[], None] | None,
) -> Loaded:
    from tiering.ingest.files.collection import load_documents  # imports MongoDB's driver and DuckDB

    counts = load_documents(stores, dataset, [table.reader for table in tables], on_conflict, before_writing)
    loaded = Loaded(dataset.name, sum(table.summary.rows for table in tables), **counts)
    return replace(loaded, unchanged=loaded.rows - loaded.inserted - loaded.skipped - loaded.replaced)


def _file_stamp(path: Path) -> tuple[int, int]:
    try:
        status = path.stat()
    except OSError:
        return 0, 0  # opening the file reports the error
    return status.st_size, status.st_mtime_ns


def _require_unchanged_file(path: Path, stamp: tuple[int, int]) -> None:
    if _file_stamp(path) != stamp:
        hint = "Wait until the file has been written or downloaded completely; nothing was loaded."
        raise errors.SchemaMismatch("load", path.name, "the file changed while being read", hint)


def _hourly_counts(summary: ValidationSummary) -> dict[datetime, int]:
    return _hours_to_timestamps({} if summary.hours is None else dict(summary.hours.tolist()))


def _hours_to_timestamps(hours: Mapping[int, int]) -> dict[datetime, int]:
    """Convert hours since the epoch to timestamps, except at the ends of the calendar, which have no partition."""
    first, last = (datetime(year, 1, day, tzinfo=UTC).timestamp() for year, day in ((1, 2), (9999, 1)))
    return {datetime.fromtimestamp(n * 3600, UTC): count for n, count in hours.items() if first <= n * 3600 < last}


def _load_directly(
    stores: Stores, connection: Connection, dataset: Dataset, table: ValidatedTable, subject: str, progress: Progress
) -> int | None:
    """Copy a file's rows straight into the application's table, and return their number.

    Return None if the rows must go through a staging table instead, for example because some belong to moved time
    ranges.
    """
    summary = table.summary
    inputs = table.reader.matched.inputs
    if summary.hours is None or not are_exact(mapping.pg_type for mapping in inputs):
        return None
    if has_late_rows(stores, connection, dataset, _hourly_counts(summary)):
        return None
    # One COPY cannot read the file's times in UTC, and also evaluate the table's constraints in another time zone.
    if not read_database_times(connection).is_utc:
        return None
    hot = identifier(partitions.hot_parent(dataset))
    if summary.is_plain and (stream := table.reader.sheet.plain(table.reader.layout.skipped)):
        rows = try_copy_raw(connection, subject, hot, table.reader, stream, summary.rows)
        progress(rows or 0)
        return rows
    return try_copy_in(connection, subject, hot, table.reader, [mapping.column for mapping in inputs], progress)
