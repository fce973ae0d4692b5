"""An owner's table, by partitions or by rows, with each kind of time column. Its migrations drop no view first."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import asyncpg

from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin import table_reads
from tests.suites.twin.compare import require_same
from tests.suites.twin.operations import DAYS, MARKETS, OLD_DAYS, SLOTS, Delete, Migrate
from tests.suites.twin.pair import place_of
from tests.suites.twin.queries import compare_all_rows
from tests.suites.twin.schemas import PARTITION_SETTINGS, compare_dumps, to_plain
from tests.suites.twin.tables import TWIN, Tables, _has_key
from tests.suites.twin.world import DUE_AFTER_DAYS
from tests.support.setups.in_place import count_exports

LAYOUTS = ("partitions", "rows")
TIMES = {
    "timestamptz": ("timestamptz", {}),
    "timestamp": ("timestamp", {"time_zone": "America/Los_Angeles"}),
    "date": ("date", {}),
    "epoch_millis": ("bigint", {"time_format": "epoch_millis"}),
    "epoch_seconds": ("double", {"time_format": "epoch_seconds"}),
}
"""The column's type and the dataset's keys."""

READERS = {name: reader for name, reader in table_reads.READERS.items() if not name.endswith(" key")}
"""Without the cache keys of the trading platform's own table."""

ON_DELETE = ("CASCADE", "SET NULL", "NO ACTION")
DAY_WITHOUT_PARTITION = 1
IN_PLACE = {
    "route": "prefer_in_place",
    "overrides": {"hot_to_warm": "never", "compression": "never", "warm_to_cold": f"{DUE_AFTER_DAYS['hot-to-warm']}d"},
}
WAITS = "OPEN"
"""The market of the rows that wait for `move_when`. Any other write of such a row lets it move."""


class ExistingTables(Tables):
    """`corrected` has the symbol and time of each row written to an ordinary table while its older one was away."""

    hot = '"Shop"."Price Bars"'
    times = TIMES

    def create(self):
        (self.time_type, self.keys), self.corrected = self.times[self.setup.time], set()
        super().create()

    def create_hot(self, body):
        if self.setup.on_delete:
            self.world.execute("CREATE TABLE markets (name text PRIMARY KEY)")
            self.world.execute("INSERT INTO markets SELECT unnest($1::text[])", (*MARKETS, WAITS))
            self.world.execute(self._foreign_key(TWIN))
        self._create_table(body)
        condition = {"move_when": f"market IS DISTINCT FROM '{WAITS}'"} if self.setup.has_move_when else {}
        route = IN_PLACE if self.setup.is_in_place else {}
        return {"table": self.hot.replace('"', "")} | self.keys | condition | route

    def move(self, transition, day, by_flow=False):
        if not self.setup.is_in_place or transition not in ("hot-to-warm", "warm-to-cold"):
            super().move(transition, day, by_flow)
            return
        earlier_count = count_exports(self.world.site)
        # Without a warm tier, this transition takes the units out of the table, at the age of `hot-to-warm`.
        super().move("warm-to-cold", day + DUE_AFTER_DAYS["hot-to-warm"] - DUE_AFTER_DAYS["warm-to-cold"], by_flow)
        self.counts["units: exported in place"] += count_exports(self.world.site) - earlier_count

    def make_wait(self, day, random):
        """Write up to three rows of a day again with the market WAITS, and return their keys."""
        in_day = self.in_range(time_of(day), time_of(day + 1))
        rows = self.world.fetch(f"SELECT symbol, ts::text, n::text FROM {TWIN} WHERE {in_day} ORDER BY 1, 2, 3")
        keys = random.sample(rows, min(3, len(rows)))
        self.corrected |= {(symbol, str(at)) for symbol, at in (self.place_of(day, slot) for slot in SLOTS)}
        self.world.execute(
            f"""UPDATE {TWIN} SET market = '{WAITS}' WHERE {_has_key(keys)};
                DELETE FROM {self.hot} WHERE {_has_key(keys)};
                INSERT INTO {self.hot} SELECT * FROM {TWIN} WHERE {_has_key(keys)}"""
        )
        return keys

    def delete_waiting(self, key):
        self.world.execute("; ".join(f"DELETE FROM {table} WHERE {_has_key([key])}" for table in (self.hot, TWIN)))

    def read_waiting(self):
        if self.world.fetch("SELECT WHERE to_regclass($1) IS NULL", self.hot):  # it is dropped
            return [], []
        return [self.world.fetch(f"SELECT t::text FROM {name} t WHERE market = '{WAITS}'") for name in (self.hot, TWIN)]

    def _create_table(self, body):
        self._define('CREATE SCHEMA "Shop"')
        if self.setup.layout == "rows":
            self._define(f"CREATE TABLE {self.hot} {body}; CREATE INDEX ON {self.hot} (ts)")
        else:
            self._define(f"CREATE TABLE {self.hot} {body} PARTITION BY RANGE (ts)")
            self._define(f'CREATE TABLE "The Rest" PARTITION OF {self.hot} DEFAULT')
            for day in sorted({*DAYS} - {DAY_WITHOUT_PARTITION}):
                partition = f'"Shop"."Day {day}"'
                bounds = f"FROM ({self._bound(time_of(day))}) TO ({self._bound(time_of(day + 1))})"
                self._define(f"CREATE TABLE {partition} PARTITION OF {self.hot} FOR VALUES {bounds}")
                for statement in Random(f"{self.setup.types} {day}").sample(PARTITION_SETTINGS, 2):
                    self._define(statement.format(partition))
        if self.setup.on_delete:
            self._define(self._foreign_key(self.hot))

    def _foreign_key(self, table):
        return f"ALTER TABLE {table} ADD FOREIGN KEY (market) REFERENCES markets ON DELETE {self.setup.on_delete}"

    def _define(self, statements):
        """Run DDL on the owner's table, and on the plain one of schemas.py."""
        self.world.execute(f"{statements}; {to_plain(statements)}")

    def change_both(self, statements, *, drops_view):
        super().change_both(statements, drops_view=drops_view)
        self.world.execute(to_plain(statements.replace("<table>", self.hot)))

    def step(self, operation):
        """A unit that loses all of its rows leaves the ledger, and its partition does not return."""
        moved_days = set(self.units)
        super().step(operation)
        if isinstance(operation, Delete | Migrate):
            for day in moved_days.difference(self.units):
                partition = f'"Shop"."Day {day}"'
                if self.world.fetch("SELECT WHERE to_regclass($1) IS NULL", partition):
                    self.world.execute(f"DROP TABLE IF EXISTS {to_plain(partition)}")

    def untierall(self):
        super().untierall()
        compare_dumps(self.world)
        self.counts["compared: schema dump, hot"] += 1

    def droptable(self, stays_dropped, answer, seed):
        self.move("merge", OLD_DAYS[-1])  # or a moved row's older version would outlive its correction
        self._read_ledger()
        self.world.execute(f"DELETE FROM {TWIN} WHERE (symbol, ts, n) IN (SELECT symbol, ts, n FROM {self.hot})")
        self._define('DROP SCHEMA "Shop" CASCADE')
        if stays_dropped:
            self._work_without_table(seed)
        self._create_table(f"(LIKE {TWIN} INCLUDING DEFAULTS, PRIMARY KEY (symbol, ts, n))")
        self.command("install", "--at", time_of(0))
        ran = self.world.tiering("query", f"SELECT count(*) FROM {self.name}")
        require(bool(ran.code) == (answer in ran.err) == bool(self.units), "a replacement is misjudged", ran.err)
        if self.units:
            self.command("convert", self.name, answer)
            self.counts["noticed: replaced table"] += 1
        if answer == "--discard-rows":
            self.world.execute(f"TRUNCATE {TWIN}")
        self.world.clear_cache()
        compare_all_rows(self, "the replaced table")

    def _work_without_table(self, seed):
        refusal = self.world.tiering("query", f"SELECT count(*) FROM {self.name}")
        require(refusal.code and "was dropped" in refusal.err, "a dropped table is queried", refusal.out)
        self.move("warm-to-cold", OLD_DAYS[-1])
        self.delete("command", OLD_DAYS[0], OLD_DAYS[-1], seed)
        self.command("discard", self.name)
        count_all = "delete", self.name, "--where", "true", "--dry-run"
        require(not self.command(*count_all)["row_count"], "a discard leaves rows", self.name)
        self.command("undo", self.name, "--expired")
        counts = self.command(*count_all)["row_count"], len(self.world.fetch(f"TABLE {TWIN}"))
        require(counts[0] == counts[1], "an undone discard brings back other rows", counts)
        self.counts["compared: dropped table, all"] += 1
        self._read_ledger()

    def _value(self, at):
        """Return the latest value that rows can have at a time."""
        millis = (at - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)
        values = {"timestamp": at.replace(tzinfo=None), "date": at.date(), "epoch_millis": millis}
        return (values | {"epoch_seconds": millis // 250 / 4}).get(self.setup.time, at)

    def _bound(self, at):
        """Return the earliest value that is not before a time, as SQL."""
        step = {"date": timedelta(days=1), "epoch_millis": 1, "epoch_seconds": 0.25}
        value = self._value(at - timedelta.resolution) + step.get(self.setup.time, timedelta.resolution)
        return str(value).removesuffix(".0") if isinstance(value, int | float) else f"'{value.isoformat()}'"

    def place_of(self, day, slot):
        symbol, at = place_of(day, slot)
        return symbol, self._value(at)

    def in_range(self, begin, end):
        return f"ts >= {self._bound(begin)} AND ts < {self._bound(end)}"

    def instant(self, at):
        return at.replace(tzinfo=ZoneInfo(self.keys.get("time_zone", "UTC"))).astimezone(UTC)

    def write(self, way, day, slots, seed, is_partial):
        distinct = {(self.place_of(day, slot), slot // 6): slot for slot in slots}  # a date has no time of day
        return super().write(way, day, tuple(distinct.values()), seed, is_partial)

    def _choose_row(self, day, slot, *arguments):
        row = super()._choose_row(day, slot, *arguments) | {"market": MARKETS[slot % len(MARKETS)]}
        if self._is_away(row):
            self.corrected.add((row["symbol"], row["ts"]))
        return row

    def _is_away(self, row):
        return self.setup.layout == "rows" and self._found(TWIN, [row]) and not self._found(self.hot, [row])

    def _write_sql(self, way, rows, facts):
        """An ordinary table has no row triggers: SQL does not see a row that is away, and a new one takes its place."""
        if way == "remove":  # which would withdraw only the correction
            rows = [row for row in rows if (row["symbol"], row["ts"]) not in self.corrected]
        elif way != "update" and not (way == "insert" and self._found(self.hot, rows)):
            self.world.execute(f"DELETE FROM {TWIN} WHERE {_has_key(filter(self._is_away, rows))}")
        if rows:
            super()._write_sql(way, rows, facts)

    def deletereferenced(self, market):
        action = self.setup.on_delete
        condition = f"market = '{market}'"
        if not action:
            return False
        self.move("merge", OLD_DAYS[-1])  # deleting a late row is refused, or withdraws only the correction
        delete = f"DELETE FROM markets WHERE name = '{market}'"
        if action == "NO ACTION":  # the application cascades, as Django does
            delete = f"DELETE FROM {self.hot} WHERE {condition}; DELETE FROM {TWIN} WHERE {condition}; {delete}"
        moved = f"SELECT symbol, ts, n FROM {TWIN} WHERE {condition} EXCEPT SELECT symbol, ts, n FROM {self.hot}"
        has_moved_rows = bool(self.world.fetch(moved))
        try:
            self.world.execute(delete)
        except asyncpg.ForeignKeyViolationError as refusal:
            require(has_moved_rows, "a delete is refused, although no moved row refers to it", str(refusal))
            self.counts["noticed: referenced row"] += 1
            self.run_untier()
            self.world.execute(delete)
        else:
            require(not has_moved_rows, "a row is deleted, although moved rows refer to it", market)
        self.untierall()
        self.world.execute("INSERT INTO markets VALUES ($1)", market)
        self.world.clear_cache()
        return True

    def untier(self, day):
        is_done = super().untier(day)
        select = f"SELECT t::text FROM {{}} t WHERE {self.in_range(time_of(day), time_of(day + 1))} ORDER BY 1"
        require_same("the owner's table differs", *(self.world.fetch(select.format(t)) for t in (self.hot, TWIN)))
        return is_done
