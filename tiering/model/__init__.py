"""The immutable data classes and enums that all other packages share.

The main classes are:

- `Dataset`: a PostgreSQL table, MongoDB collection or S3 prefix that Tiering manages.
- `Policy`: the ages at which a dataset's rows are moved, compressed and deleted.
- `Unit`: the rows of one dataset in one time range, such as January's orders. These rows are moved together.
- `Residence`: where the rows of a time range are stored now.
- `Move`, `Plan` and `Receipt`: one planned move, all moves that are due, and the result of a move.

This package does no I/O. It reads no clock, file or environment variable, and imports no database code.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum

from tiering.model.choices import AgeFrom
from tiering.model.cold_rows import ColdRows as ColdRows
from tiering.model.columns import EXACT_COLUMN as EXACT_COLUMN
from tiering.model.columns import Column as Column
from tiering.model.columns import Kind as Kind
from tiering.model.columns import LakeColumn as LakeColumn
from tiering.model.fingerprint import FINGERPRINT_VERSION as FINGERPRINT_VERSION
from tiering.model.fingerprint import ColumnPrint as ColumnPrint
from tiering.model.fingerprint import Fingerprint as Fingerprint
from tiering.model.regions import RegionPolicy
from tiering.model.space import SpaceBudget
from tiering.model.time_format import TimeFormat as TimeFormat


class Tier(StrEnum):
    """The storage tier in which the rows of a time range are currently stored."""

    HOT = "hot"
    WARM = "warm"
    COLD = "cold"
    EXPIRED = "expired"


class Form(StrEnum):
    """What a dataset consists of: rows of a PostgreSQL table, MongoDB documents, or objects in a bucket."""

    TABLE = "table"
    DOCUMENTS = "documents"
    FILES = "files"


REPLICA_LAG_SECONDS = 10.0

_FORM_BY_HOT_STORE = {"postgresql": Form.TABLE, "mongodb": Form.DOCUMENTS, "s3": Form.FILES}


class Importance(StrEnum):
    """How important fast reads are for a dataset. This influences whether its rows are moved earlier or later."""

    CRITICAL = "critical"
    IMPORTANT = "important"
    ARCHIVE = "archive"


class StorageClass(StrEnum):
    """The S3 storage classes that objects move through, warmest first. Only DEEP_ARCHIVE needs a restore to be read."""

    STANDARD = "STANDARD"
    STANDARD_IA = "STANDARD_IA"
    GLACIER_IR = "GLACIER_IR"
    DEEP_ARCHIVE = "DEEP_ARCHIVE"


class Transition(StrEnum):
    """The kind of a move as it is planned and shown in JSON, such as from the hot tier to the warm tier.

    - `MERGE` adds newly written rows to a time range that was already moved.
    - `ARCHIVE` gives S3 objects the next colder storage class.
    - `CORRECTION` deletes, updates or converts rows.
    - `UNTIER` moves rows back to the hot tier.

    The last two run only on request, and are never planned.
    """

    HOT_TO_WARM = "hot-to-warm"
    MERGE = "merge"
    COMPRESS = "compress"
    WARM_TO_COLD = "warm-to-cold"
    ARCHIVE = "archive"
    EXPIRE = "expire"
    CORRECTION = "delete"
    UNTIER = "untier"


class State(StrEnum):
    """The progress of moving one time range of rows.

    A move passes through the states in order, from PLANNED to RECLAIMED (the old copy has been deleted). A move whose
    rows fail a check is paused in the state QUARANTINED.
    """

    PLANNED = "PLANNED"
    SEALED = "SEALED"
    COPIED = "COPIED"
    VERIFIED = "VERIFIED"
    COMMITTED = "COMMITTED"
    RECLAIMED = "RECLAIMED"
    QUARANTINED = "QUARANTINED"


@dataclass(frozen=True, slots=True, order=True)
class Unit:
    """The rows of one dataset in the UTC time range `[begin, end)`, such as January's orders.

    Tiering always moves these rows together. `generation` is a version number, which increases when the moved rows are
    changed.
    """

    dataset: str
    begin: datetime
    end: datetime
    generation: int = 1

    def __str__(self) -> str:
        return f"{self.name}/g{self.generation}"

    @property
    def name(self) -> str:
        """The name by which commands refer to this time range, such as `market_bars/2024-01-05`."""
        whole_day = self.begin.strftime("%H%M%S") == "000000"
        return f"{self.dataset}/{self.begin.strftime('%Y-%m-%d' if whole_day else '%Y-%m-%dT%H')}"

    @property
    def slug(self) -> str:
        """The start of the time range, formatted for table names and S3 keys: `20240105` or `20240105t08`."""
        whole_day = self.begin.strftime("%H%M%S") == "000000"
        return self.begin.strftime("%Y%m%d" if whole_day else "%Y%m%dt%H")


@dataclass(frozen=True, slots=True)
class Span:
    """A calendar interval. Months, days and hours are separate, because a month is not always 30 days."""

    months: int = 0
    days: int = 0
    hours: int = 0

    def __str__(self) -> str:
        parts = (("y", self.months // 12), ("mo", self.months % 12), ("d", self.days), ("h", self.hours))
        return "".join(f"{count}{letter}" for letter, count in parts if count) or "0h"


@dataclass(frozen=True, slots=True)
class Policy:
    """The ages at which rows move to the warm tier, move to the cold tier, are compressed and are deleted.

    Ages are counted from the row's own timestamp. If an age is None, that step is skipped.
    """

    name: str
    hot_to_warm: Span | None
    warm_to_cold: Span | None
    compression: Span | None
    retention: Span | None

    @property
    def skips_warm(self) -> bool:
        """Whether rows go from the hot tier to the cold tier (S3), and only pass through the warm tier on the way."""
        return self.hot_to_warm is None and self.warm_to_cold is not None

    @property
    def hot_age(self) -> Span | None:
        """The age at which rows leave the hot tier."""
        return self.hot_to_warm or self.warm_to_cold


@dataclass(frozen=True, slots=True)
class Field:
    """A MongoDB document field that the policy file declares, so that it becomes a typed column in Parquet and SQL.

    Attributes:
        path: The field's path in the document, in dot notation.
        kind: The column's type, one of `policy.field_kinds`. EXACT_TEXT stores any value as canonical Extended JSON.
    """

    name: str
    path: str
    kind: Kind


@dataclass(frozen=True, slots=True)
class TenantLookup:
    """The user's table or collection in which each tenant's plan or retention is looked up.

    `key` is the column that identifies the tenant. `value` is the column with the plan or retention.
    """

    key: str
    value: str
    table: str = ""
    collection: str = ""


@dataclass(frozen=True, slots=True)
class TenantRetention:
    """Rules for deleting some tenants' rows earlier than others. The value in `column` determines a row's retention.

    Attributes:
        keep: The retention period of each tenant plan, as (plan name, retention) pairs.
        lookup: Where to look up a tenant's plan. If None, `column` contains the plan name itself.
    """

    column: str
    keep: tuple[tuple[str, Span], ...] = ()
    lookup: TenantLookup | None = None


@dataclass(frozen=True, slots=True)
class Dataset:
    """A PostgreSQL table, MongoDB collection or S3 prefix that Tiering manages, with its settings from the policy file.

    Attributes:
        name: The dataset's identifier, which matches `[a-z][a-z0-9_]*`.
        policy: The ages at which rows move, including this dataset's own overrides.
        hot, warm: The system that stores each tier: "postgresql", "mongodb" or "s3".
        time_column, time_path: The column that determines a row's age, and its path in documents if that differs.
        key: The columns that identify a row. They include the time column, unless `table` is set.
        unit: The length of the time ranges that are moved together: whole hours, n days, one month or whole years.
        fingerprint: The columns whose checksums are compared to verify a copy. Empty means every column.
        suite, suite_file: The name of the data quality rules, and the path of their file unless they are built in.
        sort: The columns by which the rows of a Parquet file are sorted. Empty means the key.
        state: "moves" if rows are moved as they age, "state" if the table is only backed up, or "declared" if it is
            left alone.
        fields: The document fields that become typed columns, besides `_id` and the time column.
        subject: The column or field that identifies a person for `tiering erase`, if any.
        lock: Whether S3 Object Lock protects the dataset's Parquet files until their retention ends.
        storage: The age at which S3 objects enter each storage class, as ordered pairs. Empty means STANDARD.
        prefix: The S3 key prefix, for a dataset that consists of files.
        time_format, time_zone: How times are encoded, and the zone of times that do not state one.
        time_epoch, time_shift: The epoch of snowflake IDs in milliseconds since 1970, and their bits after the time.
        time_tick: The milliseconds in one step of a snowflake ID's time.
        late: What happens if an INSERT has the key of a moved row: "replace" that row, "keep" it, or "refuse". For a
            collection, whether to "refuse" old documents, "accept" them, or also let them "replace" moved ones.
        wait_for_backup: Whether rows must be in a backup of their database before they are moved out of it.
        cold_rows: Whether a query on the view `live.<dataset>` omits rows on S3, fails on them or reads them.
        history_schema: With `cold_rows: read`, the schema of the view that has the same name as the table.
        schema: The SQL file that creates the hot table, relative to the policy file, if any.
        index: The declared document fields that are indexed together with the time field.
        table, collection: The application's existing `schema.name` or collection. Empty if it is named after the
            dataset.
        table_key: The key as written in the policy file, if that lacks the time column, which `key` then adds.
        parent, children: The related datasets whose rows are moved together. `parent.children` is left empty.
        route: How rows leave an ordinary table. It is `auto`, `batches` or `prefer_in_place`.
        acknowledge: The risks that the user has accepted, such as a DELETE trigger that treats moved rows as deleted.
        replica_lag_seconds: The replica lag above which bulk writes pause, or 0 to never pause.
        append_only: Whether the dataset has no key, so that no row replaces another. `key` is then the time column
            alone.
        move_when: The condition that an old row must meet to be moved, as SQL or as a MongoDB filter in Extended JSON.
            Empty if all old rows move. A child dataset has none, because its rows follow their parent row.
        guard_constraints: Whether the table's unique indexes and foreign keys also cover its moved rows.
        cascade: The foreign key columns whose moved rows are deleted with the row that they refer to.
        age_from: Up to which time ages are measured. None if the policy does not choose; see `with_age_rule`.
    """

    name: str
    policy: Policy
    hot: str
    warm: str
    time_column: str
    key: tuple[str, ...]
    unit: Span
    fingerprint: tuple[str, ...] = ()
    suite: str = ""
    sort: tuple[str, ...] = ()
    state: str = "moves"
    fields: tuple[Field, ...] = ()
    subject: str = ""
    lock: bool = False
    importance: Importance = Importance.IMPORTANT
    storage: tuple[tuple[StorageClass, Span], ...] = ()
    prefix: str = ""
    wait_for_backup: bool = False
    late: str = "replace"
    cold_rows: ColdRows = ColdRows.ERROR
    time_format: TimeFormat = TimeFormat.DATE
    time_zone: str = ""
    suite_file: str = ""
    schema: str = ""
    index: tuple[str, ...] = ()
    table: str = ""
    collection: str = ""
    table_key: tuple[str, ...] = ()
    parent: Dataset | None = None
    children: tuple[Dataset, ...] = ()
    acknowledge: tuple[str, ...] = ()
    replica_lag_seconds: float = REPLICA_LAG_SECONDS
    append_only: bool = False
    history_schema: str = "history"
    time_path: str = ""
    tenant_retention: TenantRetention | None = None
    time_epoch: int = 0
    time_shift: int = 22
    time_tick: int = 1
    move_when: str = ""
    route: str = "auto"
    guard_constraints: bool = True
    cascade: tuple[str, ...] = ()
    age_from: AgeFrom | None = field(default=None, compare=False)  # `with_age_rule` returns the same dataset

    @property
    def ages_by_calendar(self) -> bool:
        """Whether rows get older as time passes, even if no newer rows arrive."""
        return self.age_from is not AgeFrom.NEWEST_ROW

    @property
    def is_tiered(self) -> bool:
        """Whether the dataset's rows are moved through the tiers as they age."""
        return self.state == "moves"

    @property
    def is_state_table(self) -> bool:
        """Whether the dataset holds current state, which is backed up but never moved."""
        return self.state == "state"

    @property
    def root(self) -> Dataset:
        """The topmost parent dataset, or this dataset if it has no parent."""
        return self.parent.root if self.parent else self

    @property
    def family(self) -> tuple[Dataset, ...]:
        """This dataset and all of its descendants, parents first."""
        return (self, *(member for child in self.children for member in child.family))

    @property
    def inherited(self) -> dict[str, str]:
        """The extra columns (time and person ID) that a child dataset copies from its topmost parent table.

        The result maps each column's name in the child to its name in that parent.
        """
        sources = (self.root.time_column, self.root.subject) if self.parent else ()
        return {self.root.name_in_children(source): source for source in sources if source}

    def name_in_children(self, column: str) -> str:
        """Return the name that one of this dataset's columns has in the child datasets that inherit it."""
        if column == self.time_column and self.time_format.is_key:
            return f"{self.name}_{column}_key"  # `order_id` is usually the foreign key's name
        return f"{self.name}_{column}"

    @property
    def hot_table(self) -> str:
        """The table that applications write to, as `schema.name` without quotes."""
        return self.table or f"hot.{self.name}"

    @property
    def has_nested_fields(self) -> bool:
        """Whether a declared field of a collection lies in an embedded document."""
        return any("." in field.path for field in self.fields)

    @property
    def hot_collection(self) -> str:
        """The collection that applications write to."""
        return self.collection or self.name

    @property
    def form(self) -> Form:
        """Whether the dataset consists of table rows, documents or files."""
        return _FORM_BY_HOT_STORE[self.hot]

    @property
    def has_rows(self) -> bool:
        """Whether the dataset is a table or a collection, as opposed to a set of files in a bucket."""
        return self.form is not Form.FILES

    @property
    def is_tiered_table(self) -> bool:
        """Whether the dataset is a PostgreSQL table whose rows are moved through the tiers as they age."""
        return self.is_tiered and self.form is Form.TABLE


@dataclass(frozen=True, slots=True)
class Prices:
    """The storage and request prices that are used to estimate costs.

    Attributes:
        gib_month: The price per GiB and month of each tier or S3 storage class.
        put_thousand, get_thousand: The price of 1,000 PUT or GET requests to S3.
        download_gib: The price per GiB downloaded, for the Parquet files (`lake`) and for `backups`.
        retrieval_gib, minimum_days: For each storage class, the fee per GiB read and the minimum days that are billed.
    """

    gib_month: tuple[tuple[str, float], ...] = ()
    put_thousand: float = 0.0
    get_thousand: float = 0.0
    currency: str = "USD"
    download_gib: tuple[tuple[str, float], ...] = field(default=(), kw_only=True, repr=False)
    retrieval_gib: tuple[tuple[str, float], ...] = field(default=(), kw_only=True, repr=False)
    minimum_days: tuple[tuple[str, float], ...] = field(default=(), kw_only=True, repr=False)


@dataclass(frozen=True, slots=True)
class Placement:
    """Limits for the optional feature that moves rarely read data earlier, and frequently read data later.

    The age at which data moves may be scaled by a factor between `1 - shift_max` and `1 + shift_max`.

    Attributes:
        shift_max: The largest change, as a fraction of the age in [0, 1). 0 disables the feature. Retention periods are
            never changed.
        residency: The minimum time for which a decision to move data earlier or later stays in effect.
    """

    shift_max: float = 0.5
    residency: Span = Span(days=1)


@dataclass(frozen=True, slots=True)
class Heat:
    """How often a dataset is read, in reads per day. Recent reads count more than older ones (exponential decay).

    Attributes:
        since: When counting started. If None, there is no data and the rates are meaningless.
        units: The read rate of each time range that was read, keyed by the start of the range.
        symbols: The read rate of each ticker symbol that was read.
    """

    since: datetime | None = None
    dataset: float = 0.0
    units: Mapping[datetime, float] = field(default_factory=dict)
    symbols: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Term:
    """One factor in the score that decides whether data is moved earlier or later than the policy says.

    Attributes:
        name: The factor: "heat" (read rate), "age" or "importance".
        value: The observed value as text, such as `250.0/day`.
        threshold: The rule that the value met, such as `> 100/day`.
        tier: The storage tier that this factor alone would choose. Empty if unknown.
        weight: The factor's weight. The weights of all factors add up to 100.
        points: +1 favors a hotter tier, -1 favors a colder tier, and 0 is neutral.
    """

    name: str
    value: str
    threshold: str
    tier: str
    weight: int
    points: int

    @property
    def contribution(self) -> int:
        """The amount that this factor adds to the total score: its weight times its points."""
        return self.weight * self.points

    def __str__(self) -> str:
        return f"{self.name} {self.value} ({self.threshold}): {self.contribution:+d}"


@dataclass(frozen=True, slots=True)
class Pin:
    """A decision to move one time range, or a whole dataset, earlier or later than the policy says.

    Attributes:
        begin: The start of the time range. None applies to every range that has no decision of its own.
        symbol: Always empty, because reads of a single ticker symbol do not affect when a time range moves.
        shift_seconds: How long the move is delayed. A negative value advances it, and 0 follows the policy.
        decided_at: When `shift_seconds` last changed.
        until: When the decision expires, unless it is renewed.
    """

    dataset: str
    begin: datetime | None
    transition: Transition
    shift_seconds: int
    terms: tuple[Term, ...]
    decided_at: datetime
    until: datetime
    symbol: str = ""


@dataclass(frozen=True, slots=True)
class Policies:
    """The parsed and validated contents of the policy file. Later code does not validate them again.

    Attributes:
        restore_window: How far back users may restore Tiering's metadata database with their own backup tools.
        backup_window: How long a replaced Parquet file must stay on S3, because Tiering's backups may refer to it.
        long_term_window: The longest retention of a weekly, monthly or yearly backup of PostgreSQL.
        age_from: The top-level key of that name, which classes and datasets inherit. None if the file has none.
    """

    classes: tuple[Policy, ...]
    datasets: tuple[Dataset, ...]
    undo_window: Span
    grace: Span
    version: str
    prices: Prices = Prices()
    placement: Placement = Placement()
    regions: RegionPolicy | None = field(default=None, compare=False)
    file: str = field(default="", compare=False)
    restore_window: Span = Span(days=35)
    backup_window: timedelta = timedelta()
    budget: SpaceBudget = SpaceBudget()
    run_budget_bytes: int | None = None
    long_term_window: timedelta = timedelta()
    age_from: AgeFrom | None = None

    def dataset(self, name: str) -> Dataset | None:
        """Find a dataset by name."""
        return next((dataset for dataset in self.datasets if dataset.name == name), None)

    def of_class(self, data_class: str) -> tuple[Dataset, ...]:
        """List the datasets whose rows are moved under the named policy (`data_class`), in the order of the policy
        file.
        """
        return tuple(d for d in self.datasets if d.policy.name == data_class and d.is_tiered)


@dataclass(frozen=True, slots=True)
class Residence:
    """Where the rows of one time range are stored now, and whether anything is moving or blocking them.

    Attributes:
        unit: The time range, with the version number of its current data.
        location: `schema.table` in PostgreSQL, or `s3://bucket/key`.
        is_compressed: Whether the rows are compressed in the warm tier, by Tiering or by TimescaleDB.
        row_count, size_bytes: The number and size of the rows. In the hot tier, these are estimates.
        late_count: The number of rows that were written after the range was moved, and are waiting to be merged.
        move_state, move_transition: The state and kind of the range's unfinished move, if any.
        quarantine: Why the move was paused after a failed check, or empty.
        hold: The reason for a legal hold on the range, or empty.
        storage_class: The S3 storage class, if the data is on S3.
        lease_owner: The run that has locked the unfinished move, or empty.
        rehydrated_until: When the temporary warm-tier copy of the range's S3 data expires.
        overlaps: The name of a partition or time range of a different length that overlaps this range, or empty.
        written_at: When the rows were written to `location`. None in the hot tier.
        backed_up_at: When the newest backup of the database that stores the rows started.
        is_kept: Whether `tiering untier` has marked the range to stay in the hot tier.
        dropped_table: The dataset's table, or a parent or child table, that no longer exists. Otherwise empty.
        waiting_count: The number of rows that stay in the hot tier because they do not meet `move_when`. They are not
            in `row_count` or `late_count`, and are not counted in ranges that are too young to move.
    """

    unit: Unit
    tier: Tier
    location: str
    is_compressed: bool = False
    row_count: int = 0
    size_bytes: int = 0
    late_count: int = 0
    move_state: State | None = None
    move_transition: Transition | None = None
    quarantine: str = ""
    hold: str = ""
    storage_class: StorageClass = StorageClass.STANDARD
    lease_owner: str = ""
    rehydrated_until: datetime | None = None
    overlaps: str = ""
    written_at: datetime | None = None
    backed_up_at: datetime | None = None
    is_kept: bool = False
    dropped_table: str = ""
    waiting_count: int = 0

    @property
    def has_only_waiting_rows(self) -> bool:
        """Whether the range has never moved, and none of its rows meets `move_when`."""
        return self.tier is Tier.HOT and self.waiting_count > 0 and not self.row_count


@dataclass(frozen=True, slots=True)
class Reason:
    """A reason why a time range is not moved now: a stable `code`, a message, and optionally when the reason ends."""

    code: str
    text: str
    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class Move:
    """A planned operation on the rows of one time range, such as moving them to the warm tier or compressing them."""

    unit: Unit
    transition: Transition
    row_count: int = 0
    size_bytes: int = 0
    due_at: datetime | None = None

    def __str__(self) -> str:
        return f"{self.transition} {self.unit}"


@dataclass(frozen=True, slots=True)
class Stay:
    """A time range that will not be moved now, with at least one reason why."""

    unit: Unit
    tier: Tier
    reasons: tuple[Reason, ...]

    @property
    def next_date(self) -> datetime | None:
        """The earliest time at which one of the reasons for not moving the rows ends, or None if none has an end."""
        return min((reason.until for reason in self.reasons if reason.until), default=None)


@dataclass(frozen=True, slots=True)
class Plan:
    """The moves that are due for a dataset at `now`, and the reasons why its other time ranges are not moved.

    Computing a plan writes nothing.

    Attributes:
        reference: The time up to which ages are measured, or None if that takes a row and the dataset has none.
        expiry_reference: The same for expiry. It is earlier than `reference` if the date is not confirmed.
        held_back: The error message for the expiries that an unconfirmed date holds back, or empty.
    """

    dataset: str
    now: datetime
    reference: datetime | None
    moves: tuple[Move, ...]
    stays: tuple[Stay, ...]
    expiry_reference: datetime | None = None
    held_back: str = ""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of moving one time range: the state that the move reached, with row count, sizes and duration.

    `route` says how the rows left an ordinary table, `in place` or `batches`. It is empty for other moves.
    """

    unit: Unit
    transition: Transition
    state: State
    row_count: int = 0
    bytes_before: int = 0
    bytes_after: int = 0
    seconds: float = 0.0
    checkpoints_passed: int = 0
    problem: str = ""
    stage_seconds: tuple[tuple[str, float], ...] = field(default=())
    has_validation: bool = False
    route: str = ""
