"""The two tables, their policy, and the SQL that generates their rows.

Every value is a function of the row's id, so the statements that load a table also say what it must contain in the end.
The policy's ages depend on the time of day, so that the same units are due in every run, and no others for 22 hours.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

READINGS = "readings"
EVENTS = "events"
LARGE_ROWS_PER_GB = 1_500_000
EVENT_ROWS_PER_GB = 390_000
EVENT_DAYS = 100
DUE_DAYS = 2
FIRST_USER = 7_310_000_000_000
ERASED_USER = FIRST_USER + 7
"""Has ten rows in the large partition, and others in a due day of `events` and among the hot rows of both tables."""

POLICY = """\
app: {{hot_to_warm: {warm_hours}h, warm_to_cold: {cold_hours}h, retention: 10y}}
sweep: {{undo_window: 0h, grace: 1h, restore_window: 0h}}
datasets:
  readings: {{class: app, table: public.readings, time_column: created_at, key: [id, created_at], unit: 1mo,
    subject: user_id}}
  events: {{class: app, table: public.events, time_column: created_at, key: [id], unit: 1d, subject: user_id}}
schedules: {{hot-to-warm/app: off, warm-to-cold/app: off, expire/app: off, sweep/all: off, compact/all: off,
  scrub/all: off}}
"""
CREATE_TABLES = """
CREATE TABLE public.readings (id bigint NOT NULL, created_at timestamptz NOT NULL, user_id bigint NOT NULL,
    value float8, sensor int, status text) PARTITION BY RANGE (created_at);
CREATE TABLE public.events (id bigint NOT NULL, created_at timestamptz NOT NULL, user_id bigint NOT NULL, body jsonb);
"""
CREATE_INDEXES = (
    "ALTER TABLE readings ADD PRIMARY KEY (id, created_at); CREATE INDEX ON readings (user_id)",
    """ALTER TABLE events ADD PRIMARY KEY (id); CREATE INDEX ON events (user_id);
       CREATE INDEX ON events USING brin (created_at)""",
)
OTHER_COLUMNS = {
    READINGS: """mod(hashint8(id), 100000)::float8 / 100 AS value, mod(id, 5000)::int AS sensor,
        (ARRAY['ok', 'stale', 'estimated', NULL])[1 + mod(id, 4)] AS status""",
    # Just below the TOAST threshold, so four rows fill a page and nothing is compressed.
    EVENTS: """jsonb_build_object('kind', 'view', 'page', mod(id, 977),
        'trace', repeat(md5(id::text) || ' ', 56)) AS body""",
}


@dataclass(frozen=True)
class RowSeries:
    """Rows with consecutive ids, at even intervals from `begin`. `table` is the partition, if the dataset has any."""

    dataset: str
    table: str
    ids: range
    begin: datetime
    interval: timedelta
    users: range

    def select(self) -> str:
        step = f"interval '{self.interval.total_seconds():f} seconds'"
        # In FROM, generate_series would write all its values to a temporary file first.
        return f"""SELECT id, timestamptz '{self.begin}' + (id - {self.ids.start}) * {step} AS created_at,
            {self.users.start} + mod(id, {len(self.users)}) AS user_id, {OTHER_COLUMNS[self.dataset]}
            FROM (SELECT generate_series({self.ids.start}::bigint, {self.ids.stop - 1}) AS id) AS ids"""

    def insert(self) -> str:
        return f"INSERT INTO public.{self.dataset} {self.select()}"

    def part(self, begin: int, end: int) -> RowSeries:
        return replace(self, ids=self.ids[begin:end], begin=self.begin + begin * self.interval)


class Layout:
    """The rows of a database of `size_gb`, on the day that begins at `midnight`.

    Attributes:
        loaded: the rows that are there from the start.
        upcoming: for each dataset, more rows than the writer will ever insert.
        due_rows: the number of each dataset's rows before `due_before`.
    """

    def __init__(self, size_gb: float, midnight: datetime) -> None:
        large_count = round(size_gb * LARGE_ROWS_PER_GB)
        self._users = range(FIRST_USER, FIRST_USER + large_count // 10)
        this_month = midnight.replace(day=1)
        last_month = (this_month - timedelta(days=1)).replace(day=1)
        large_month = this_month.replace(year=this_month.year - 1)
        self._months = {"readings_large": large_month, "readings_recent": last_month, "readings_new": this_month}
        first_day = midnight - timedelta(days=EVENT_DAYS)
        recent_ids = range(large_count + 1, large_count + 1 + large_count // 20)
        event_ids = range(1, round(size_gb * EVENT_ROWS_PER_GB) + 1)

        self.large = self._spread(READINGS, "readings_large", range(1, large_count + 1), large_month, 28)
        recent = self._spread(READINGS, "readings_recent", recent_ids, last_month, 28)
        events = self._spread(EVENTS, EVENTS, event_ids, first_day, EVENT_DAYS)
        self.loaded = (self.large, recent, events)
        self.loaded_rows = sum(len(series.ids) for series in self.loaded)
        self.late_row = replace(self.large, ids=range(1), begin=large_month + timedelta(days=14))
        self.deleted_ids = tuple(self.large.ids[100 :: len(self._users)])

        new_ids = range(10**11, 2 * 10**11)
        new_users = range(self._users.stop, self._users.stop + 1000)
        tick = timedelta(microseconds=1)
        self.upcoming = [RowSeries(name, name, new_ids, midnight, tick, new_users) for name in (READINGS, EVENTS)]
        self.due_before = first_day + timedelta(days=DUE_DAYS)
        self.due_rows = {READINGS: large_count, EVENTS: math.ceil(timedelta(days=DUE_DAYS) / events.interval)}

    def policy(self, now: datetime) -> str:
        age_hours = (now - self.due_before) // timedelta(hours=1)
        return POLICY.format(warm_hours=age_hours - 1, cold_hours=age_hours)

    def create_tables(self) -> str:
        script = CREATE_TABLES
        for name, begin in self._months.items():
            end = (begin + timedelta(days=31)).replace(day=1)
            script += f"CREATE TABLE public.{name} PARTITION OF readings FOR VALUES FROM ('{begin}') TO ('{end}');"
        return script

    def _spread(self, dataset: str, table: str, ids: range, begin: datetime, days: int) -> RowSeries:
        return RowSeries(dataset, table, ids, begin, timedelta(days=days) // len(ids), self._users)


def select_digest(rows: str) -> str:
    """Build a query for the count of a query's rows, and the sum of PostgreSQL's own hash of each whole row."""
    return f"SELECT count(*), sum(hash_record_extended(hashed, 0)) FROM ({rows}) AS hashed"
