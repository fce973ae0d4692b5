"""Load files of rows into the hot tier: each all or nothing, every digit as written.

A file is read whole before anything is written; what cannot be read is told with its lines. Its rows then go straight
into the hot table. Where that finds a key taken, or a value that does not fit, they go by a temporary table instead,
where PostgreSQL's own input rules find the lines. Numbers never become floats on the way.
Does not: age anything. Rows older than the hot tier move on by the next run of the flows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from pathlib import Path

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.ingest.files.feed import Progress, copied_as_it_is, copied_in, silent
from tiering.ingest.files.formats import open_sheets
from tiering.ingest.files.plan.columns import Wishes
from tiering.ingest.files.plan.values import Spelling, are_exact
from tiering.ingest.files.plan.zones import zone_given
from tiering.ingest.files.reading import Judged, Target, Understood, judge, understand
from tiering.ingest.files.staged import late_rows, load_staged, make_units
from tiering.lifecycle.survey import dataset_named
from tiering.model import Dataset
from tiering.policy.spans import unit_of
from tiering.policy.suites import rules_of
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import identifier, mapped

CONFLICTS = ("refuse", "skip", "replace")
FILES_SHOWN = 10


@dataclass(frozen=True, slots=True)
class Loaded:
    """What a load did.

    Attributes:
        inserted: written, `late` ones among them.
        unchanged: left out, because the same row was there already.
        skipped: left out, because another row of the same key was there (`on_conflict="skip"`).
        replaced: rows of the hot tier that the file's row took the place of (`on_conflict="replace"`).
        late: inserted into units that have left the hot tier: they become the units' next generation.
    """

    dataset: str
    rows: int = 0
    inserted: int = 0
    unchanged: int = 0
    skipped: int = 0
    replaced: int = 0
    late: int = 0

    def __add__(self, other: Loaded) -> Loaded:
        """Count two loads together."""
        counts = [one.name for one in fields(self)][1:]
        return Loaded(self.dataset, *(getattr(self, name) + getattr(other, name) for name in counts))


@dataclass(frozen=True, slots=True)
class Ready:
    """A table that was read whole and can be loaded.

    Attributes:
        stamp: size and time of the file when it was read.
    """

    found: Understood
    judged: Judged
    stamp: tuple[int, int]


def load_file(
    stores: Stores,
    path: Path,
    dataset_name: str,
    *,
    constants: Mapping[str, str] | None = None,
    zone: str | None = None,
    on_conflict: str = "refuse",
    progress: Progress = silent,
) -> Loaded:
    """Read a file and load it into a dataset's hot table; see `prepare` and `load`."""
    spelling = Spelling(zone=zone_given(zone) if zone else None)
    ready = prepare(path, target_of(stores, dataset_name), Wishes(constants or {}), spelling, progress=progress)
    return load(stores, ready, on_conflict)


def target_of(stores: Stores, dataset_name: str) -> Target:
    """Describe what the rows of a dataset have to be.

    Raises:
        NotFound: no such dataset, or it is not installed.
    """
    dataset = dataset_named(stores, dataset_name)
    with stores.hot.transaction("describe", dataset.name) as connection:
        described = tables.described_columns(connection, tables.hot_parent(dataset.name))
    return Target(dataset.name, dataset.time_column, described, rules_of(dataset))


def prepare(
    path: Path,
    target: Target,
    wishes: Wishes,
    spelling: Spelling,
    *,
    encoding: str = "",
    progress: Progress = silent,
) -> list[Ready]:
    """Read a file whole, and write nothing.

    `wishes` and `spelling` are what the person says of columns, and of numbers and times; the rest is found out.
    `encoding` is that of text which does not tell its own.

    Returns:
        Its tables: one, or those of an archive or a workbook.

    Raises:
        NotFound: no such file.
        SchemaMismatch: columns are missing or unknown, or values cannot be read; each is named with its line.
    """
    stamp = _stamp(path)
    ready = []
    for sheet in open_sheets(path, encoding):
        found = understand(sheet, target, wishes, spelling)
        judged = judge(found, progress)
        ready.append(Ready(replace(found, sheet=replace(sheet, head=())), judged, stamp))
    _refuse_changed(path, stamp)
    return ready


def prepare_all(
    paths: Sequence[Path],
    target: Target,
    wishes: Wishes,
    spelling: Spelling,
    *,
    encoding: str = "",
    progress: Callable[[int, str], None] = lambda _rows, _name: None,
) -> list[list[Ready]]:
    """Read several files whole, as `prepare` does; `progress` is also told which file it is.

    Raises:
        SchemaMismatch: some of them cannot be loaded; each is named with what is wrong.
    """
    ready, refused = [], []
    for path in paths:

        def advance(rows: int, name: str = path.name) -> None:
            progress(rows, name)

        try:
            ready.append(prepare(path, target, wishes, spelling, encoding=encoding, progress=advance))
        except errors.SchemaMismatch as exc:
            refused.append(exc)
    if refused and len(paths) > 1:
        shown = "; ".join(f"{exc.subject}: {exc.cause}" for exc in refused[:FILES_SHOWN])
        more = f"; and {len(refused) - FILES_SHOWN} more" if len(refused) > FILES_SHOWN else ""
        subject = f"{len(refused)} of {len(paths)} files"
        raise errors.SchemaMismatch("load", subject, f"{shown}{more}", refused[0].hint)
    if refused:
        raise refused[0]
    return ready


def count_units(stores: Stores, ready: Sequence[Ready]) -> int:
    """Count the units that rows of these tables are in: each has a partition of its own."""
    dataset = dataset_named(stores, ready[0].found.target.name)
    hours = {hour for one in ready if one.judged.hours is not None for hour in one.judged.hours[:, 0].tolist()}
    return len({unit_of(instant, dataset.unit) for instant in _instants(dict.fromkeys(hours, 0))})


def load(
    stores: Stores,
    ready: Sequence[Ready],
    on_conflict: str = "refuse",
    progress: Progress = silent,
    say: Callable[[str], None] = lambda _: None,
) -> Loaded:
    """Load the tables of a file that was read, in one transaction.

    `on_conflict` is about a key whose row in the hot tier is another: "refuse" the file, "skip" the row, or "replace".
    Rows of units that have left the hot tier are refused but for "replace": they win by key when merged.
    `say` hears of each partition that is made before the first row; for years of days that takes minutes.

    Raises:
        SchemaMismatch: rows do not fit the table, or each other; each is named with its line.
        PermanentError: rows belong to units that have left the hot tier, and `on_conflict` is not "replace".
    """
    assert on_conflict in CONFLICTS
    dataset = dataset_named(stores, ready[0].found.target.name)
    path = ready[0].found.sheet.path
    loaded = Loaded(dataset.name)
    # Before the transaction, whose locks would be in the way of new partitions.
    make_units(stores, dataset, {instant for one in ready for instant in _hours(one.judged)}, say)
    with closing(stores.hot.connect(f"load {path.name} into {dataset.name}")) as connection:
        for one in ready:
            subject = f"{one.found.sheet.name} into {dataset.name}"
            with mapped("load", subject):
                rows = _straight(stores, connection, dataset, one, subject, progress)
                if rows is not None:
                    loaded += Loaded(dataset.name, rows, inserted=rows)
                else:
                    counts = load_staged(stores, connection, dataset, one.found, subject, on_conflict)
                    loaded += Loaded(dataset.name, **counts)
        _refuse_changed(path, ready[0].stamp)
        with mapped("load", path.name):
            connection.commit()
    return loaded


def _stamp(path: Path) -> tuple[int, int]:
    try:
        status = path.stat()
    except OSError:
        return 0, 0  # opening it tells why
    return status.st_size, status.st_mtime_ns


def _refuse_changed(path: Path, stamp: tuple[int, int]) -> None:
    if _stamp(path) != stamp:
        hint = "Is it still being written or downloaded? Load it when it is whole; nothing was loaded."
        raise errors.SchemaMismatch("load", path.name, "the file changed while it was read", hint)


def _hours(judged: Judged) -> dict[datetime, int]:
    return _instants({} if judged.hours is None else dict(judged.hours.tolist()))


def _instants(hours: Mapping[int, int]) -> dict[datetime, int]:
    """Return hours since 1970 as instants; the first and last days of the calendar have no partition."""
    first, last = (datetime(year, 1, day, tzinfo=UTC).timestamp() for year, day in ((1, 2), (9999, 1)))
    return {datetime.fromtimestamp(n * 3600, UTC): count for n, count in hours.items() if first <= n * 3600 < last}


def _straight(
    stores: Stores, connection: Connection, dataset: Dataset, ready: Ready, subject: str, progress: Progress
) -> int | None:
    """Copy the rows into the hot table; None where only `load_staged` can say what is wrong or there already."""
    judged, inputs = ready.judged, ready.found.matched.inputs
    if judged.hours is None or not are_exact(one.pg_type for one in inputs):
        return None
    if late_rows(stores, connection, dataset, _hours(judged)):
        return None
    hot = identifier(tables.hot_parent(dataset.name))
    if judged.is_plain and (stream := ready.found.sheet.plain(ready.found.layout.skipped)):
        rows = copied_as_it_is(connection, subject, hot, ready.found, stream, judged.rows)
        progress(rows or 0)
        return rows
    return copied_in(connection, subject, hot, ready.found, [one.column for one in inputs], progress)
