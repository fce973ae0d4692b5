"""Changes to a tiered table and to its twin, a plain table in the hot database."""

from __future__ import annotations

import csv
from random import Random

import asyncpg

from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin.columns import CREATE_TYPES, TYPES, choose, listed, literal, quoted, typed
from tests.suites.twin.migrations import follow_remedy, run_migration
from tests.suites.twin.pair import REFUSED, Failed, Pair, place_of
from tests.suites.twin.queries import compare_all_rows
from tests.suites.twin.updates import ERASED_SYMBOL, TWIN, Updates

KEY = ("symbol", "ts", "n")
NAMES = (*(f"c{number}" for number in range(11)), "Odd Name")
"""Few enough that a new column often gets the name of one that was dropped or renamed."""

WRITES = {
    "insert": 3,
    "do nothing": 3,
    "upsert": 4,
    "upsert by expression": 1,
    "update": 1,
    "remove": 1,
    "real_time": 3,
    "analytical": 2,
    "archival": 0.5,
    "load refuse": 0.7,
    "load skip": 1,
    "load replace": 1,
}
"""The ways to write, with their weights. The first six are SQL statements on the hot table."""


class Tables(Updates, Pair):
    """The dataset is named as the cache keys of bars need it.

    Attributes:
        columns: name → type, in order.
        required: the columns that are NOT NULL, beside the key.
        defaulted: column → the units that were in the lake when it was added with a default.
        is_installed: `live` and the Iceberg table have had a chance to follow the last change of a column.
    """

    name = "market_bars"
    time = "ts"
    key = KEY
    hot = "hot.market_bars"
    time_type = "timestamptz"
    place_of = staticmethod(place_of)
    errors = (*Pair.errors, asyncpg.PostgresError)

    def create(self):
        setup = self.setup
        world = self.world
        self.columns = {"symbol": "text", "ts": self.time_type, "n": setup.key, "market": "text"}
        self.columns |= {f"c{number}": name for number, name in enumerate(setup.types)}
        self.required = set()
        self.defaulted = {}
        self.is_installed = True
        self.is_confirmed = True
        for side in world.databases:
            world.execute(CREATE_TYPES, side=side)
        listed = ", ".join(f"{column} {TYPES[name].sql}" for column, name in self.columns.items())
        body = f"({listed}, PRIMARY KEY (symbol, ts, n))"
        world.execute(f"CREATE TABLE {TWIN} {body}")
        entry = {"time_column": "ts", "key": KEY, "late": setup.late, "cold_rows": setup.cold_rows}
        if setup.has_subject:
            entry["subject"] = "symbol"
        world.alter_databases(setup.settings)
        world.install(self.name, entry | self.create_hot(body), time_of(0))

    def step(self, operation):
        super().step(operation)
        self.forget_history(operation)

    def create_hot(self, body):
        """Create the hot table, and return further keys of its dataset."""
        self.world.execute(f"CREATE SCHEMA hot; CREATE TABLE {self.hot} {body} PARTITION BY RANGE (ts)")
        return {}

    @property
    def others(self):
        """The columns that were drawn."""
        return list(self.columns)[4:]

    def typed_twin(self):
        columns = (f"{typed(quoted(column), name)} AS {quoted(column)}" for column, name in self.columns.items())
        return f"(SELECT {', '.join(columns)} FROM {TWIN})"

    def read_both(self):
        return [self.world.fetch(f"SELECT t::text FROM {table} t") for table in (self.hot, TWIN)]

    def has_late_rows(self, day):
        return bool(self.count_hot_rows(day))

    def count_hot_rows(self, day):
        return len(self.world.fetch(f"SELECT FROM {self.hot} WHERE {self.in_range(time_of(day), time_of(day + 1))}"))

    def in_iceberg(self, day):
        """Iceberg v2 has no defaults, so a file that is older than a column with a default has no value for it."""
        self.install()
        lacking = {column for column, units in self.defaulted.items() if units.get(day) == self.units[day]}
        return {column: name for column, name in self.columns.items() if column not in lacking}, lambda row: True

    # -- writes -------------------------------------------------------------------------------------------------

    def write(self, way, day, slots, seed, is_partial):
        if self.is_erased:
            slots = [slot for slot in slots if self.place_of(day, slot)[0] != ERASED_SYMBOL]
            if not slots:
                return False
        if way == "archival":
            self.confirm_values()
        random = Random(seed)
        given = [column for column in self.others if not is_partial or column in self.required or random.random() < 0.5]
        given = given or self.others[:1]
        is_sql = way in list(WRITES)[:6]
        options = {"is_plain": way.startswith("load"), "is_extreme": is_sql and self.setup.is_extreme}
        rows = [self._choose_row(day, slot, given, seed, options) for slot in slots]
        facts = {"day": day, "is_partial": len(given) < len(self.others), "has_keys": bool(self._found(TWIN, rows))}
        if is_sql:
            self._write_sql(way, rows, facts)
        elif way.startswith("load"):
            self._load(way, rows, facts)
        else:
            self._write_values(way, rows, facts)
        return True

    def _choose_row(self, day, slot, given, seed, options):
        """Choose a row, as PostgreSQL's text. A value does not depend on the other columns, which helps shrinking."""
        symbol, at = self.place_of(day, slot)
        row = {"symbol": symbol, "ts": str(at), "n": TYPES[self.setup.key].plain[slot // 6], "market": "US"}
        for column in given:
            value = choose(Random(f"{seed} {slot} {column}"), self.columns[column], self.setup.long_bytes, **options)
            row[column] = TYPES[self.columns[column]].plain[0] if value is None and column in self.required else value
        return row

    def _found(self, table, rows):
        """Return those of the rows whose keys a table has."""
        tests = ", ".join(f"EXISTS (SELECT FROM {table} WHERE {_has_key([row])})" for row in rows)
        (answer,) = self.world.fetch(f"SELECT ARRAY[{tests}] AS found")
        return [row for row, is_found in zip(rows, answer["found"], strict=True) if is_found]

    def _write_sql(self, way, rows, facts):
        """Send both the same statement, except where docs/reference/limits.md#errors-by-design states another rule."""
        twins_way = way
        twins_rows = rows
        if way in ("update", "remove"):  # they reach the rows of the hot table
            twins_rows = self._found(self.hot, rows)
        elif way == "insert" and self.tier(facts["day"]) != "hot" and self.setup.layout != "rows":
            correction = "insert" if self._found(self.hot, rows) else "upsert"
            twins_way = {"replace": correction, "keep": "do nothing", "refuse": "insert"}[self.setup.late]
        twins = _statement(twins_way, TWIN, twins_rows, rows[0])
        is_duplicate = twins_way == "insert" and facts["has_keys"]
        ours = _statement(way, self.hot, rows, rows[0])
        tag = self.attempt_write(lambda: self.world.execute(ours), way, is_duplicate=is_duplicate, **facts)
        if tag is not REFUSED:
            require(tag == (twins_tag := self.world.execute(twins)), f"{way} counts other rows", (tag, twins_tag))
            self.world.clear_cache()

    def _write_values(self, mode, texts, facts):
        rows = [dict(zip(row, self.decode(list(row.items())), strict=True)) for row in texts]
        if self.attempt_write(lambda: self.write_with_client(rows, mode), mode, **facts) is not REFUSED:
            for row in rows:
                places = ", ".join(f"${place}" for place in range(1, len(row) + 1))
                statement = f"INSERT INTO {TWIN} ({listed(row)}) VALUES ({places}) {_conflict_clause('upsert', row)}"
                self.world.execute(statement, *row.values())

    def _load(self, way, rows, facts):
        on_conflict = way.removeprefix("load ")
        path = self.world.directory / "rows.csv"
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
        is_duplicate = on_conflict == "refuse" and any(map(self._differs_from_twin, rows))
        words = "load", path, "--dataset", self.name, "--on-conflict", on_conflict, "--decimal", "point"
        if self.attempt_write(lambda: self.command(*words), way, is_duplicate=is_duplicate, **facts) is not REFUSED:
            require(not is_duplicate, "a conflicting file is loaded", rows)
            self.world.execute(_statement("upsert" if on_conflict == "replace" else "do nothing", TWIN, rows, rows[0]))

    def _differs_from_twin(self, row):
        values = ", ".join(f"{literal(text)}::{TYPES[self.columns[column]].sql}" for column, text in row.items())
        differs = f"ROW({listed(row)})::text <> ROW({values})::text"
        return bool(self.world.fetch(f"SELECT FROM {TWIN} WHERE {_has_key([row])} AND {differs}"))

    def attempt_write(self, action, way, day, **facts):
        return self.attempt(action, way, time_of(day), time_of(day + 1), **facts)

    def decode(self, pairs):
        """Return the Python values that an application passes for (column, text) pairs. JSON stays text."""
        types = ["text" if "json" in self.columns[column] else TYPES[self.columns[column]].sql for column, _ in pairs]
        casts = ", ".join(f"${place}::text::{type_} AS v{place}" for place, type_ in enumerate(types, 1))
        (row,) = self.world.fetch(f"SELECT {casts}", *(text for _, text in pairs))
        return [tuple(value) if isinstance(value, asyncpg.Record) else value for value in row.values()]

    # -- filters and deletion -----------------------------------------------------------------------------------

    def choose_filter(self, random, *, is_for_sql=False):
        """Choose column → accepted values, as PostgreSQL's text."""
        where = {}
        if random.random() < 0.4:
            where["symbol"] = random.choice((["AA"], ["BB"], ["BB", "YY"]))
        column = random.choice(["n", *self.others])
        type_ = TYPES[self.columns[column]]
        if random.random() < 0.4 and type_.is_ordered and (type_.has_literals or not is_for_sql):
            values = (*type_.plain, None, *(() if is_for_sql else type_.hard))
            where[column] = random.sample(values, random.randint(1, 2))
        return where

    def as_values(self, where):
        """Convert a filter for the client. An array is always in a list, because a list means any of its values."""
        decoded = {column: self.decode([(column, text) for text in texts]) for column, texts in where.items()}
        return {c: v[0] if len(v) == 1 and not isinstance(v[0], list | tuple) else v for c, v in decoded.items()}

    def as_sql(self, begin, end, where):
        tests = [self.in_range(begin, end)]
        for column, texts in where.items():
            equals = (f"{quoted(column)} {'IS NULL' if text is None else f'= {literal(text)}'}" for text in texts)
            tests.append(f"({' OR '.join(equals)})")
        return " AND ".join(tests)

    def twins_condition(self, begin, end, where):
        """Return the condition of a filter in the client's form, and its parameters."""
        tests = [self.in_range(begin, end)]
        values = []
        for column, wanted in where.items():
            first = len(values) + 1
            type_ = TYPES[self.columns[column]].sql
            values += wanted if isinstance(wanted, list) else [wanted]
            equals = (f"{quoted(column)} IS NOT DISTINCT FROM ${n}::{type_}" for n in range(first, len(values) + 1))
            tests.append(f"({' OR '.join(equals)})")
        return " AND ".join(tests), values

    def delete_from_twin(self, begin, end, where, *, is_for_sql):
        condition, values = self.twins_condition(begin, end, self.as_values(where))
        condition, values = (self.as_sql(begin, end, where), ()) if is_for_sql else (condition, values)
        return self.world.fetch(f"DELETE FROM {TWIN} WHERE {condition} RETURNING {TWIN}::text AS text", *values)

    def restore_to_twin(self, rows):
        texts = [row["text"] for row in rows]
        self.world.execute(f"INSERT INTO {TWIN} SELECT (text::{TWIN}).* FROM unnest($1::text[]) text", texts)

    # -- columns ------------------------------------------------------------------------------------------------

    def alter(self, change, seed):
        random = Random(seed)
        clause = getattr(self, f"_{change.partition(' ')[0]}")(random, change == "add default")
        if clause is None:
            return False
        self.change_both(f"ALTER TABLE <table> {clause}", drops_view=change == "widen")
        self.is_confirmed = False
        return True

    def migrate(self, change, seed):
        if not run_migration(self, change, Random(seed)):
            return False
        compare_all_rows(self, f"the table after {change}")
        self.counts["compared: migrated rows, all"] += 1
        return True

    def change_both(self, statements, *, drops_view):
        if drops_view and not self.setup.layout:
            self.world.execute(f"DROP VIEW IF EXISTS live.{self.name} CASCADE")
        self.world.execute("; ".join(statements.replace("<table>", table) for table in (self.hot, TWIN)))
        self.world.clear_cache()
        self.is_installed = False

    def confirm_values(self):
        """State that the migrations changed no value, which a table with so few hot rows cannot always show."""
        if self.units and not self.is_confirmed:
            self.command("convert", self.name, *(f"--keep={column}" for column in self.others))
            self.is_confirmed = True

    def move(self, transition, day, by_flow=False):
        self.confirm_values()
        self._despite_false_alarm(super().move, transition, day, by_flow)

    def read(self, reader, day, last, seed):
        self._despite_false_alarm(super().read, reader, day, last, seed)

    def _despite_false_alarm(self, action, *arguments):
        """In so small a table, one write can look like a migration. If it was one, the later reads will differ."""
        try:
            action(*arguments)
        except self.errors as refusal:
            if "was updated throughout the table" not in str(refusal):
                raise
            self.counts["false alarms: update"] += 1
            follow_remedy(self, str(refusal), {})
            action(*arguments)

    def delete(self, way, day, last, seed):
        self.confirm_values()
        super().delete(way, day, last, seed)

    def run_untier(self, *span):
        self.confirm_values()
        try:
            super().run_untier(*span)
        except Failed as refusal:
            if "--discard " not in str(refusal):
                raise
            follow_remedy(self, str(refusal), {})
            super().run_untier(*span)

    def install(self):
        if not self.is_installed:
            self.command("install", "--at", time_of(0))
        self.is_installed = True

    def choose_name(self, random):
        return random.choice([name for name in NAMES if name not in self.columns] or [None])

    def _add(self, random, has_default):
        name = random.choice(sorted(TYPES))
        column = self.choose_name(random)
        if column is None:
            return None
        self.columns[column] = name
        clause = f"ADD {quoted(column)} {TYPES[name].sql}"
        self.defaulted[column] = dict(self.units) if has_default else {}
        if has_default:
            clause += f" DEFAULT {literal(random.choice(TYPES[name].plain + TYPES[name].hard))}"
            if random.random() < 0.3:
                self.required.add(column)
                clause += " NOT NULL"
        return clause

    def _rename(self, random, _):
        old = random.choice(self.others)
        new = self.choose_name(random)
        if new is None:
            return None
        self.columns = {new if column == old else column: name for column, name in self.columns.items()}
        self.required = {new if column == old else column for column in self.required}
        self.defaulted[new] = self.defaulted.pop(old, {})
        return f"RENAME {quoted(old)} TO {quoted(new)}"

    def _drop(self, random, _):
        if len(self.others) < 2:
            return None
        column = random.choice(self.others)
        del self.columns[column]
        self.required.discard(column)
        return f"DROP {quoted(column)}" + " CASCADE" * (not self.setup.layout)

    def _widen(self, random, _):
        column = random.choice([column for column in self.others if TYPES[self.columns[column]].wider] or [None])
        if column is None:
            return None
        self.columns[column] = TYPES[self.columns[column]].wider
        return f"ALTER {quoted(column)} TYPE {TYPES[self.columns[column]].sql}"


def _statement(way, table, rows, sample):
    """Build the SQL of a write. `sample` has the columns, and the values of an UPDATE."""
    if way == "remove":
        return f"DELETE FROM {table} WHERE {_has_key(rows)}"
    if way == "update":
        sets = ", ".join(f"{quoted(column)} = {literal(text)}" for column, text in sample.items() if column not in KEY)
        return f"UPDATE {table} SET {sets} WHERE {_has_key(rows)}"
    values = ", ".join(f"({', '.join(map(literal, row.values()))})" for row in rows)
    return f"INSERT INTO {table} AS t ({listed(sample)}) VALUES {values} {_conflict_clause(way, sample)}"


def _conflict_clause(way, columns):
    if way in ("insert", "do nothing"):
        return "" if way == "insert" else "ON CONFLICT DO NOTHING"
    value = "EXCLUDED.{0}" if way == "upsert" else "coalesce(t.{0}, EXCLUDED.{0})"
    sets = ", ".join(f"{name} = {value.format(name)}" for name in map(quoted, list(columns)[len(KEY) :]))
    return f"ON CONFLICT (symbol, ts, n) DO UPDATE SET {sets}"


def _has_key(rows):
    keys = [" AND ".join(f"{column} = {literal(row[column])}" for column in KEY) for row in rows]
    return f"({' OR '.join(keys) or 'false'})"
