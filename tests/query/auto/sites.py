"""A table with a column of each listed type and rows in every tier, and a twin database that is never tiered."""

import math
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from random import Random

import psycopg2
from psycopg2.extras import execute_values

from tests.query.auto.calls import COLUMN_TYPES, MOOD, MOODS, ORDINARY, quote
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.reporting import ReportingInstallation, Workload
from tiering.context import load_policies
from tiering.model.choices import QueryEngine
from tiering.model.time_settings import TimeSettings
from tiering.query import QueryOptions, run_query
from tiering.stores.opening import open_stores

COLUMNS = {name: [f"a_{name}", f"b_{name}"] for name in ORDINARY}
COLUMNS["text"] += ["icu", "short"]
COLUMNS["numeric"] += ["amount"]
"""The columns of the table `mixed` by their types. `amount` has no declared scale, and is stored as text."""

OTHER_COLUMNS = {
    "icu": ('text COLLATE "und-x-icu"', (*ORDINARY["text"], "ß", "É", "Yak", "ant")),
    "short": ("varchar(12)", ORDINARY["text"]),
    "amount": ("numeric", ("1.0", "1.00", "-3", "0.125", "1000000")),
    "props": (
        "jsonb",
        ('{"/pricing": 3, "price": 19.90, "rate": 1.123456789012345678, "": 1}', '{"plan": "a"}', "[1]"),
    ),
    "code": ("char(4)", ("ab", "abcd", "")),
    "address": ("inet", ("10.0.0.1", "10.0.0.0/8", "::1", "2001:db8::/32")),
    "tags": ("int[]", ("{1,2,3}", "{}")),
    "words": ("tsvector", ("cat dog",)),
    "span": ("interval", ("1 day", "24 hours", "-1 mon 02:00")),
    '"at"': ("int", ("1", "2")),
    '"by"': ("text", ("me", "you")),
}
ROW_COUNT = 240


def _create_tables(cursor, _directory):
    dice = Random(120)
    columns = {f"{side}_{name}": (COLUMN_TYPES[name], ORDINARY[name]) for name in ORDINARY for side in "ab"}
    columns |= OTHER_COLUMNS
    definitions = ", ".join(f"{name} {pg_type}" for name, (pg_type, _) in columns.items())
    cursor.execute(f"""
        SET TimeZone = UTC;
        CREATE TYPE {MOOD} AS ENUM ({", ".join(map(quote, MOODS))});
        CREATE TABLE mixed (id int PRIMARY KEY, created_at timestamptz NOT NULL, {definitions});
        CREATE INDEX ON mixed (created_at);
        CREATE TABLE labels (id int PRIMARY KEY, label text COLLATE "C", a_int4 int);
        INSERT INTO labels SELECT n, 'label ' || n % 4, nullif(n % 3, 2) FROM generate_series(0, 40, 2) n;
        CREATE TABLE special (id int PRIMARY KEY, created_at timestamptz NOT NULL, price numeric(9, 2), due date);
        INSERT INTO special VALUES
            (1, '2025-01-05Z', 'NaN', 'infinity'), (2, '2025-02-05Z', 2, '0044-03-15 BC'),
            (3, '2025-12-01Z', 3, '-infinity'), (4, '2026-06-01Z', 4, '2026-01-01'), (5, '2026-06-10Z', NULL, NULL);
    """)
    rows = []
    for number in range(ROW_COUNT):
        created_at = datetime(2026, 6, 14, tzinfo=UTC) - timedelta(hours=53 * number)
        rows.append([number, created_at, *(dice.choice([*values, None]) for _, values in columns.values())])
    execute_values(cursor, "INSERT INTO mixed VALUES %s", rows)


_KEYS = "class: clicks, time_column: created_at, key: [id], unit: 3mo"
MIXED = Workload({"mixed": _KEYS, "special": _KEYS}, _create_tables, dict)


class AutoSite(ReportingInstallation):
    def ask(self, statement, zone="UTC", engine=QueryEngine.AUTO, progress=lambda *_: None):
        """Return the answer, with its rows as tuples in `last_rows` and its warnings in `last_warnings`."""
        times = TimeSettings(zone, "ISO, DMY")
        self.last_warnings = []
        options = QueryOptions(None, self.last_warnings.append, progress, times=times)
        answer = run_query(self.stores, statement, engine, options)
        self.last_rows = list(zip(*(column.to_pylist() for column in answer.rows.columns), strict=True))
        return answer

    def ask_twin(self, statement, zone="UTC"):
        """Return the column names and the rows of the plain table. Types that Arrow lacks stay text."""
        with self.twin_connection.cursor() as cursor:
            as_text = psycopg2.extensions.new_type((114, 869, 1007, 1186, 3802), "TEXT", lambda text, _: text)
            psycopg2.extensions.register_type(as_text, cursor)
            cursor.execute("SET DateStyle = 'ISO, DMY'; SET TimeZone = %s", (zone,))
            cursor.execute(statement)
            rows = [tuple(map(_in_utc, row)) for row in cursor.fetchall()]
            return [column.name for column in cursor.description], rows

    def assert_as_twin(self, statement, zone="UTC"):
        """Compare names, types and values in their order, and return the answer."""
        names, expected = self.ask_twin(statement, zone)
        answer = self.ask(statement, zone)
        assert (answer.rows.column_names, self.last_warnings) == (names, []), statement
        assert len(self.last_rows) == len(expected), f"{statement} in {zone}: {answer.reason}"
        different = [pair for pair in zip(self.last_rows, expected, strict=True) if not is_same_row(*pair)]
        assert not different, f"{statement} in {zone}: {answer.reason}: (ours, plain) = {different[0]}"
        return answer


def _in_utc(value):
    """Python finds no two times equal if one is in a repeated hour of its zone."""
    return value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo else value


def is_same_row(row, expected):
    return all(map(_is_same_value, row, expected, strict=False))


def _is_same_value(value, expected):
    if type(value) is float and type(expected) is float:
        # A sum depends on the order of its rows, and a `real` is printed with fewer digits than Python's float has.
        return math.isclose(value, expected, rel_tol=1e-7, abs_tol=1e-300)
    return type(value) is type(expected) and value == expected


@contextmanager
def open_site(settings, directory, workload=MIXED):
    settings = without_mongo(settings)
    with AutoSite.open(settings, directory, workload) as site:
        assert {tier for (tier,) in site.sql("SELECT tier FROM tiering.unit")} == {"warm", "cold"}
        policies = load_policies(directory / "deployments" / "policies.yaml")
        twin = psycopg2.connect(site.setting("hot_pg_url"), dbname=site.twin_database)
        twin.autocommit = True
        with open_stores(settings, policies) as site.stores, closing(twin) as site.twin_connection:
            yield site
