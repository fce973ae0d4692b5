"""The immutable values that all of Tiering shares, such as datasets, policies, units and moves.

A unit is one time range of a dataset. This package reads no clock, file or environment and imports no store.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum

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
    """The tier that holds a unit's authoritative copy."""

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
    """How sensitive a dataset is to read latency; one term of its placement score."""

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
    """The kind of a move as it is planned, stored and shown in JSON, such as from the hot tier to the warm tier.

    - `MERGE` adds newly written rows to a time range that was already moved.
    - `ARCHIVE` gives S3 objects the next colder storage class.
    - `CORRECTION` deletes, updates or converts rows. `DELETE` is its released name.
    - `UNTIER` moves rows back to the hot tier.

    The last two run only on request, and are never planned.
    """

    HOT_TO_WARM = "hot-to-warm"
    MERGE = "merge"
    COMPRESS = "compress"
    WARM_TO_COLD = "warm-to-cold"
    ARCHIVE = "archive"
    EXPIRE = "expire"
    DELETE = CORRECTION = "delete"
    UNTIER = "untier"


class State(StrEnum):
    """The state of a move. It advances one state at a time, in this order, unless it is quarantined."""

    PLANNED = "PLANNED"
    SEALED = "SEALED"
    COPIED = "COPIED"
    VERIFIED = "VERIFIED"
    COMMITTED = "COMMITTED"
    RECLAIMED = "RECLAIMED"
    QUARANTINED = "QUARANTINED"


@dataclass(frozen=True, slots=True, order=True)
class Unit:
    """The rows of a dataset in the UTC time range `[begin, end)`, which are moved together.

    `generation` numbers the versions of these rows.
    """

    dataset: str
    begin: datetime
    end: datetime
    generation: int = 1

    def __str__(self) -> str:
        return f"{self.name}/g{self.generation}"

    @property
    def name(self) -> str:
        """The unit without its generation, as commands accept it: `market_bars/2024-01-05`."""
        whole_day = self.begin.strftime("%H%M%S") == "000000"
        return f"{self.dataset}/{self.begin.strftime('%Y-%m-%d' if whole_day else '%Y-%m-%dT%H')}"

    @property
    def slug(self) -> str:
        """The unit's time as a suffix for table names and object keys: `20240105` or `20240105t08`."""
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
    """The ages at which a data class changes tier, counted from the row's own time. None skips a stage."""

    name: str
    hot_to_warm: Span | None
    warm_to_cold: Span | None
    compression: Span | None
    retention: Span | None

    @property
    def skips_warm(self) -> bool:
        """Whether the policy has no warm stage. Rows then only pass through the warm tier on their way to the lake."""
        return self.hot_to_warm is None and self.warm_to_cold is not None

    @property
    def hot_age(self) -> Span | None:
        """The age at which rows leave the hot tier."""
        return self.hot_to_warm or self.warm_to_cold


@dataclass(frozen=True, slots=True)
class Field:
    """A declared field of a document, which becomes a typed column in the lake and in queries.

    Attributes:
        path: its path in the document, in dot notation.
        kind: one of `policy.field_kinds`. EXACT_TEXT holds any value, as canonical extended JSON.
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
    """Rules that expire some tenants' rows early. The value in `column` determines a row's retention.

    Attributes:
        keep: (plan, retention) pairs. Without a `lookup`, the column's value is the plan.
    """

    column: str
    keep: tuple[tuple[str, Span], ...] = ()
    lookup: TenantLookup | None = None


@dataclass(frozen=True, slots=True)
class Dataset:
    """A table, collection or bucket prefix, and how it is tiered. Its policy includes its overrides.

    Attributes:
        name: identifier, `[a-z][a-z0-9_]*`.
        hot, warm: the store of each tier: "postgresql", "mongodb" or "s3".
        time_column, time_path: the column that determines a row's age, and its path in documents if that differs.
        key: the columns that identify a row. They include the time column, unless `table` is set.
        unit: length of a unit: whole hours, one day, n days, one month or whole years.
        fingerprint: columns compared between copies; empty means every column.
        suite, suite_file: its expectation suite as the policy names it, and the file's path unless it is shipped.
        sort: order of the rows in a lake file; empty means the key.
        state: "moves" if it moves by age; "state" for current-state tables, which are only backed up;
            "declared" if it is known but left alone.
        fields: the typed columns of a documents dataset, besides `_id` and the time column.
        subject: the column or field that identifies a person for `tiering erase`; empty if there is none.
        lock: whether its lake objects are under S3 Object Lock until retention ends.
        storage: (storage class, age) pairs for its lake objects or files, in order; empty means STANDARD.
        prefix: the key prefix of a files dataset.
        time_format, time_zone: how the time is written, and the zone of times that have none.
        time_epoch, time_shift: the epoch of snowflake IDs in milliseconds since 1970, and their bits after the time.
        time_tick: the milliseconds in one step of a snowflake ID's time.
        late: what a plain INSERT does to a row that has left the hot tier: "replace", "keep" or "refuse".
            For a collection, which documents may replace a moved one: "complete" ones, all ("replace") or none.
        wait_for_backup: whether a unit may leave a store only once a backup of that store contains it.
        cold_rows: whether a query of the live view that reaches cold rows omits them, fails or reads them.
        history_schema: with `cold_rows: read`, the schema of the view that is named like its table.
        schema: the SQL file that creates its hot table, relative to the policy file; empty if there is none.
        index: the declared fields of documents that get an index together with the time.
        table, collection: the owner's existing `schema.name` or collection; empty if it is named after the dataset.
        table_key: the key as the policy names it, if that lacks the time column, which `key` then adds.
        parent, children: the datasets whose rows leave together. `parent` does not list its own children.
        acknowledge: the obstacles that its owner accepts, such as a trigger that takes rows which leave for deleted.
        replica_lag_seconds: bulk writes wait while a replica is further behind; 0 if they never wait.
        append_only: whether it has no key, so that no row replaces another. `key` is then the time column alone.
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
    cold_rows: ColdRows = ColdRows.OMIT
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
        """The extra columns that a child dataset inherits, mapped to their names in the topmost parent table."""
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
    """Storage and request prices, for a plan's cost estimates.

    Attributes:
        gib_month: (tier or storage class, price per GiB and month) pairs.
        put_thousand, get_thousand: price per 1,000 requests to the object store.
        download_gib: (`lake` or `backups`, price per GiB that leaves its object store) pairs.
        retrieval_gib, minimum_days: (storage class, fee per GiB read, or least days that are billed) pairs.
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
    """Limits on how much earlier or later than the policy says placement may move data.

    The age of a transition may be scaled by a factor between `1 - shift_max` and `1 + shift_max`.

    Attributes:
        shift_max: a fraction of the age, in [0, 1); 0 disables placement. Retention is never shifted.
        residency: the minimum time for which a pin stays in effect.
    """

    shift_max: float = 0.5
    residency: Span = Span(days=1)


@dataclass(frozen=True, slots=True)
class Heat:
    """A dataset's current read rate in accesses per day, from exponentially decayed counters.

    Attributes:
        since: when counting started; None if there is no data, in which case the rates are meaningless.
        units, symbols: the rates of those that were read, by unit start and by symbol.
    """

    since: datetime | None = None
    dataset: float = 0.0
    units: Mapping[datetime, float] = field(default_factory=dict)
    symbols: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Term:
    """One term of a placement score: the observed value, the threshold it crossed, and its contribution.

    Attributes:
        name: "heat", "age" or "importance".
        value: the observed value as text: `250.0/day`.
        threshold: the rule it met: `> 100/day`.
        tier: the tier that this term alone would choose; empty when unknown.
        weight: its share of the 100 points of all terms.
        points: +1 hotter, 0, -1 colder.
    """

    name: str
    value: str
    threshold: str
    tier: str
    weight: int
    points: int

    @property
    def contribution(self) -> int:
        """The weighted points that this term adds to the placement score."""
        return self.weight * self.points

    def __str__(self) -> str:
        return f"{self.name} {self.value} ({self.threshold}): {self.contribution:+d}"


@dataclass(frozen=True, slots=True)
class Pin:
    """A placement decision that advances or delays one transition of a unit, or of all units of a dataset.

    Attributes:
        begin: the unit's start; None applies to every unit that has no pin of its own.
        symbol: always empty, because one symbol's heat does not move a unit.
        shift_seconds: positive delays the transition; 0 records the decision to follow the policy.
        decided_at: when the shift last changed.
        until: when it expires, unless placement renews it.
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
    """The parsed and validated policy file. Later code does not validate it again.

    Attributes:
        restore_window: how far back the owner may restore the ledger's database with other tools.
        backup_window: how long the backups of `backup_strategy` need a superseded object to stay in the lake.
        long_term_window: the longest retention of a weekly, monthly or yearly backup of PostgreSQL.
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
    restore_window: Span = Span()
    backup_window: timedelta = timedelta()
    budget: SpaceBudget = SpaceBudget()
    run_budget_bytes: int | None = None
    long_term_window: timedelta = timedelta()

    def dataset(self, name: str) -> Dataset | None:
        """Find a dataset by name."""
        return next((dataset for dataset in self.datasets if dataset.name == name), None)

    def of_class(self, data_class: str) -> tuple[Dataset, ...]:
        """List the tiered datasets of a data class, in the order of the policy file."""
        return tuple(d for d in self.datasets if d.policy.name == data_class and d.is_tiered)


@dataclass(frozen=True, slots=True)
class Residence:
    """A unit's current location and status, according to the ledger.

    Attributes:
        unit: with the generation that the authoritative copy holds.
        location: `schema.table` in PostgreSQL or `s3://bucket/key`.
        is_compressed: the warm copy is in compressed segments or in TimescaleDB's columnstore.
        row_count, size_bytes: of the copy; estimates while it is hot.
        late_count: its rows in the hot table's late partition.
        move_state, move_transition: of its open move, if any.
        quarantine, hold: the reason for its move's quarantine and for its legal hold; otherwise empty.
        storage_class: of its object, if it is cold or a file.
        lease_owner: the run that holds the lease on its open move; otherwise empty.
        rehydrated_until: when the warm read copy of a cold unit expires.
        overlaps: a partition or unit of a different length that its range overlaps; otherwise empty.
        written_at: when its copy was written; None while it is hot.
        backed_up_at: when the newest backup of its store started.
        is_kept: `tiering untier` keeps it in the hot tier.
        dropped_table: a table of its family that no longer exists; otherwise empty.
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


@dataclass(frozen=True, slots=True)
class Reason:
    """A reason why a unit is not moved now, with a stable `code`, a readable `text` and an optional end time."""

    code: str
    text: str
    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class Move:
    """One planned transition of one unit."""

    unit: Unit
    transition: Transition
    row_count: int = 0
    size_bytes: int = 0
    due_at: datetime | None = None

    def __str__(self) -> str:
        return f"{self.transition} {self.unit}"


@dataclass(frozen=True, slots=True)
class Stay:
    """A unit that a plan does not move, with at least one reason why."""

    unit: Unit
    tier: Tier
    reasons: tuple[Reason, ...]

    @property
    def next_date(self) -> datetime | None:
        """The earliest time at which one of the reasons ends."""
        return min((reason.until for reason in self.reasons if reason.until), default=None)


@dataclass(frozen=True, slots=True)
class Plan:
    """The moves that are due at `now`, and why the other units stay. Planning writes nothing."""

    dataset: str
    now: datetime
    reference: datetime | None
    moves: tuple[Move, ...]
    stays: tuple[Stay, ...]


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a move, complete or not."""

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
