"""Histories in a database that has its own time zone, date style and collation.

The oracle is a plain table, which gets each statement unchanged in an ordinary session, as from psql. The rows lie near
local midnight, near the bounds of units, which are midnight UTC, and near the changes to and from daylight saving time.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

DAYS = (date(2024, 3, 1), date(2024, 3, 10), date(2024, 3, 31), date(2024, 4, 1), date(2024, 11, 3), date(2024, 12, 1))
"""The first days of three units, and the days on which New York and Berlin change their clocks."""
NAMES = ("ant", "Bee", "Élan", "Yak", "bee", "_x", "éa", None)
COLUMNS = """id int, ts timestamptz NOT NULL, wall timestamp, day date, due text, name text, n int, note text,
             due_on date, seen_at timestamptz, booked_on date, CHECK (booked_on = ts::date)"""


@dataclass(frozen=True)
class Database:
    """The settings of a database, and how its table is tiered."""

    time_zone: str
    date_style: str
    layout: str = "rows"
    is_append_only: bool = False
    tries_every_query: bool = True


CONDITIONS = (
    "ts {op} '{day}'",
    "ts {op} '{moment}'",
    "ts {op} timestamp '{moment}'",
    "ts {op} date '{day}'",
    "ts >= '{day}' AND ts < timestamptz '{day}' + interval '1 day'",
    "ts::date {op} '{day}'",
    "ts::date = day",
    "date_trunc('day', ts) {op} '{day}'",
    "date_trunc('month', ts) {op} '{day}'",
    "extract(hour FROM ts) {op} {hour}",
    "(ts AT TIME ZONE 'Asia/Tokyo')::date {op} '{day}'",
    "wall {op} timestamptz '{moment}:00+00'",
    "wall {op} ts",
    "ts - timestamptz '{moment}:00' {op} interval '24 hours'",
    "ts {op} '{moment}:00 CST'",
    "extract(hour FROM ts AT TIME ZONE 'CST') {op} {hour}",
    "day {op} timestamptz '{moment}:00+00'",
    "ts {op} '{styled_day}'",
    "due::date {op} '{day}'",
    "name {op} '{name}'",
    "name BETWEEN 'a' AND 'f'",
)
QUERIES = (
    "SELECT id FROM things WHERE {condition} ORDER BY id",
    "SELECT count(*), max(ts), min(wall) FROM things WHERE {condition}",
    "SELECT id, ts FROM things WHERE {condition} ORDER BY ts DESC, id LIMIT 3",
    "SELECT ts::date AS d, count(*) FROM things WHERE {condition} GROUP BY 1 ORDER BY 1",
    "SELECT id, ts::timestamp AS a, wall::timestamptz AS w, date_trunc('day', ts) AS d FROM things ORDER BY id",
    "SELECT id, ts + interval '1 day' AS next FROM things WHERE {condition} ORDER BY id",
    "SELECT id, ts::text AS a, day::text AS d FROM things WHERE {condition} ORDER BY id",
    "SELECT id FROM things WHERE {condition} ORDER BY name, id",
    "SELECT min(name), max(name) FROM things WHERE {condition}",
    "SELECT id, greatest(name, 'c') AS g FROM things WHERE {condition} ORDER BY id",
    "SELECT id FROM things WHERE {condition} ORDER BY n DESC, id LIMIT 5",
    "SELECT name, sum(n)::int AS total FROM things WHERE {condition} GROUP BY 1 ORDER BY 2 DESC, min(id)",
    "SELECT id, rank() OVER (ORDER BY n DESC) FROM things WHERE {condition} ORDER BY id",
)
ASSIGNMENTS = (
    "day = ts::date",
    "day = ts",
    "due_on = due::date",
    "wall = ts::timestamp",
    "seen_at = wall",
    "seen_at = '{moment}'",
    "seen_at = ts + interval '1 day'",
    "due_on = '{styled_day}'",
    "note = ts::text",
    "n = extract(hour FROM ts)",
)


class LocalInstallation(OrdersInstallation):
    """The table `things` and its twin. `counts` says what was compared, and how it ended."""

    policy = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 20mo, retention: 20y}
datasets: {things: {class: shop, table: Shop.things, time_column: ts, unit: 1mo, key: [id]}}
"""

    @classmethod
    def create(cls, stack, settings, directory, database, random):
        site = cls.configured(without_mongo(settings), directory)
        site.database = database
        site.random = random
        site.counts = Counter()
        site.recreate_database(stack)
        site.create_tables()
        site.ok("install")
        site.insert_rows()
        site.move_rows()
        return site

    def recreate_database(self, stack):
        """Only the hot database gets the settings. A separate warm one must not matter."""
        [(name,)] = self.sql("SELECT current_database()")
        with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
            cursor.execute(f"CREATE DATABASE {name} TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'")
            cursor.execute(f"ALTER DATABASE {name} SET TimeZone = %s", (self.database.time_zone,))
            cursor.execute(f"ALTER DATABASE {name} SET DateStyle = %s", (self.database.date_style,))
            cursor.execute(f'ALTER DATABASE {name} SET search_path = "Shop"')

    def sql(self, statement, parameters=None, database="hot"):
        return super().sql(f"RESET DateStyle; {statement}", parameters, database)  # the driver has set it to ISO

    def create_tables(self):
        self.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        key = "" if self.database.is_append_only else ", PRIMARY KEY (ts, id)"
        table = f"CREATE TABLE things ({COLUMNS}{key})"
        self.twin(table)
        if self.database.is_append_only:
            self.set_policy(("key: [id]", "append_only: true"))
        if self.database.layout == "managed":
            self.set_policy(("table: Shop.things, ", ""), ("key: [id]", "key: [ts, id]"))
            self.sql("CREATE SCHEMA hot")
            self.own(f"{table} PARTITION BY RANGE (ts)")
            return
        if self.database.layout == "partitions":
            table += " PARTITION BY RANGE (ts); CREATE TABLE others PARTITION OF things DEFAULT"
            for month in (2, 3, 4, 11):  # the bounds are local midnight
                bounds = f"FROM ('2024-{month}-01') TO ('2024-{month + 1}-01')"
                table += f"; CREATE TABLE things_{month} PARTITION OF things FOR VALUES {bounds}"
        self.own(f"{table}; CREATE INDEX ON things (ts)")

    def own(self, statement):
        schema = "hot" if self.database.layout == "managed" else '"Shop"'
        return self.sql(f"SET search_path = {schema}; {statement}")

    def insert_rows(self):
        times = [NOW]
        for day in DAYS:
            for zone in (UTC, ZoneInfo(self.database.time_zone)):
                midnight = datetime.combine(day, time(), zone).astimezone(UTC)
                times += [midnight + timedelta(minutes=minutes) for minutes in (-1, 0, 90, 150)]
        rows = []
        for number, at in enumerate(times):
            name = self.random.choice(NAMES)
            values = [number, f"'{at}'", f"'{self.draw_moment()}'", f"'{self.random.choice(DAYS)}'"]
            values += [f"'{self.draw_styled_day()}'", f"'{name}'" if name else "NULL"]
            values += [self.random.choice((1, 2, 3, 4, "NULL")), f"timestamptz '{at}'"]
            rows.append(f"({', '.join(map(str, values))})")
        self.both(f"INSERT INTO things (id, ts, wall, day, due, name, n, booked_on) VALUES {', '.join(rows)}")

    def move_rows(self):
        """The spring of 2024 is then cold, and the autumn is warm."""
        self.move("things", "hot-to-warm", "compress", "warm-to-cold")
        assert {tier for (tier,) in self.sql("SELECT tier FROM tiering.unit", database="warm")} == {"warm", "cold"}

    def draw_moment(self):
        """Draw a local time. Some do not exist, or exist twice, where the clocks change."""
        day = self.random.choice(DAYS) - timedelta(days=self.random.random() < 0.3)
        return f"{day} {self.random.choice(('00:00', '01:30', '02:30', '03:10', '07:00', '16:00', '23:59'))}"

    def draw_styled_day(self):
        """Draw a date that is valid in every order of its parts."""
        return f"{self.random.randint(1, 12):02}/{self.random.choice((3, 4, 11)):02}/24"

    def fill(self, template):
        values = {
            "op": self.random.choice(("<", "<=", "=", ">=", ">")),
            "day": self.random.choice(DAYS) - timedelta(days=self.random.random() < 0.3),
            "moment": self.draw_moment(),
            "styled_day": self.draw_styled_day(),
            "hour": self.random.choice((0, 1, 3, 8, 23)),
            "name": self.random.choice(NAMES[:-1]),
        }
        return template.format(**values)

    def draw_condition(self):
        return self.fill(self.random.choice(CONDITIONS))

    # -- operations -------------------------------------------------------------------------------------------------

    def compare_query(self, statement, engine):
        """Require the twin's rows."""
        ran = self.ok("query", statement, "--engine", engine, "--json")
        [(twins,)] = self.twin(f"SELECT coalesce(json_agg(t), '[]') FROM ({statement}) t")
        expected = [[_parse_cell(cell) for cell in row.values()] for row in twins]
        rows = [[_parse_cell(cell) for cell in row] for row in ran.json["rows"]]
        assert (rows, ran.json.get("warnings")) == (expected, None), f"{engine}: {statement}"
        self.counts[f"{ran.json['engine']}: equal"] += 1

    def query_both_engines(self):
        statement = self.random.choice(QUERIES).format(condition=self.draw_condition())
        for engine in ("auto", "postgres"):
            self.compare_query(statement, engine)

    def change(self, words, statement):
        """Run a command and the twin's statement."""
        self.ok(*words, "--at", NOW)
        self.counts[f"{words[0]}: equal"] += 1
        self.twin(statement)
        self.compare_all_rows(words)

    def delete(self):
        condition = f"id > 0 AND id % 7 = {self.random.randrange(7)} AND {self.draw_condition()}"
        words = "delete", "things", "--where", condition, "--reason", "test", "--yes"
        self.change(words, f"DELETE FROM things WHERE {condition}")

    def update(self):
        assignment = self.fill(self.random.choice(ASSIGNMENTS))
        condition = self.draw_condition()
        reason = f"update {self.counts.total()}"
        words = "update", "things", "--set", assignment, "--where", condition, "--reason", reason, "--yes"
        self.change(words, f"UPDATE things SET {assignment} WHERE {condition}")

    def convert(self):
        """A migration has updated the hot row, which has the id 0. The owner copies its assignment to `convert`."""
        assignment = f"{self.fill(self.random.choice(ASSIGNMENTS))} /* {self.counts.total()} */"
        self.both(f"UPDATE things SET {assignment} WHERE id = 0")
        self.change(("convert", "things", "--set", assignment), f"UPDATE things SET {assignment} WHERE id > 0")

    def untier(self):
        """Every row meets the table's CHECK only in the database's time zone."""
        self.ok("untier", "things", "--at", NOW)
        select = "SELECT t::text FROM things t ORDER BY id"
        assert self.own(select) == self.twin(select)
        self.counts["untier: equal"] += 1

    def compare_all_rows(self, words):
        """Compare through the default engine, with a statement that no setting affects."""
        statement = (
            """SELECT id, ts, wall, day, due, name, n, note, due_on, seen_at, booked_on FROM things ORDER BY id"""
        )
        ran = self.ok("query", statement, "--json")
        [(twins,)] = self.twin(f"SELECT json_agg(t) FROM ({statement}) t")
        rows = [[_parse_cell(cell) for cell in row] for row in ran.json["rows"]]
        assert rows == [[_parse_cell(cell) for cell in row.values()] for row in twins], words
        assert not ran.json.get("warnings")


def _parse_cell(cell):
    """Read JSON's spelling of a time, so that equal instants are equal. A text with a space stays a text."""
    is_time = isinstance(cell, str) and re.match(r"\d{4}-\d\d-\d\dT", cell)
    return datetime.fromisoformat(cell) if is_time else cell
