"""Two small changes never cancel in a fingerprint, whatever the column type, and both computations agree on it.

Each case is a table of two rows and two columns, before and after a pair of changes. All cases of a type share two
tables, and PostgreSQL fingerprints them in one statement. The oracle is the text of the values, which must differ.
"""

from __future__ import annotations

import csv
import io
import itertools
import random
import uuid
from contextlib import closing
from datetime import datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest
from psycopg2 import sql

from tests.support.pg_tables import connect, describe, run
from tests.support.seeds import choose_seed
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.copy import prepare_session, read_batches
from tiering.stores.postgres.fingerprint import fingerprint_batches, fingerprint_query, parse_fingerprint

EPOCH = datetime(2000, 1, 1)  # PostgreSQL's
BOTH_HALVES = 2**32 + 1


def near(chance, number):
    """Return a number and the results of small errors in it. Some are out of range, which the caller checks."""
    bit = 1 << chance.randrange(31)
    scaled = [number * 10, number * 10_000, number // 10_000, number << 32, number & 0xFFFFFFFF]
    return [number, number + 1, number - 1, -number, ~number, number ^ bit, number ^ bit * BOTH_HALVES, *scaled, 0]


def integers(limit, to_text=str, special=()):
    def draw(chance):
        number = chance.choice((1, -1)) * chance.randrange(1, min(limit, 10 ** chance.randrange(1, 39)))
        number = chance.choice((number, number, number, 1, -1, 10_000 * (number // 10**6)))
        return [*(to_text(n) for n in near(chance, number) if abs(n) < limit), *special]

    return draw


def decimals(precision, scale):
    return integers(10**precision, lambda n: str(Decimal(f"{n}E-{scale}")), ["NaN"])


def floats(chance):
    number = round(chance.uniform(-1000, 1000), 2)
    changed = [number, number + 0.01, number - 0.01, number + 1, number - 1, -number, number * 2, number * 10_000]
    return [*map(str, changed), "0", "-0", "NaN", "Infinity", "-Infinity"]


def strings(to_text=str):
    def draw(chance):
        text = "".join(chance.choices("ab01 é", k=chance.randrange(1, 30)))
        at = chance.randrange(len(text))
        stepped = [text[:at] + chr(ord(text[at]) + step) + text[at + 1 :] for step in (1, -1)]
        changed = [text, *stepped, text + " ", text + "  ", " " + text, text[:-1], text[::-1], text.upper(), "", " "]
        return [*map(to_text, changed)]

    return draw


def shapes(*templates):
    """Values that are equal to PostgreSQL's `=` or to its hash functions, but are not the same."""

    def draw(chance):
        n = chance.randrange(1, 12)
        return [t.replace("N", str(m)).replace("H", str(24 * m)) for t in templates for m in (n, n + 1)]

    return draw


INFINITE = ["infinity", "-infinity"]
instants = integers(10**16, lambda n: str(EPOCH + timedelta(microseconds=n)), INFINITE)
TYPES = {
    "boolean": lambda _: ["true", "false"],
    "smallint": integers(2**15),
    "integer": integers(2**31),
    "bigint": integers(2**63),
    "numeric(18,8)": decimals(18, 8),
    "numeric(18,2)": decimals(18, 2),
    "numeric(24,4)": decimals(24, 4),
    "numeric(38,0)": decimals(38, 0),
    "numeric(38,37)": decimals(38, 37),
    "numeric(60,20)": decimals(60, 20),
    "numeric": shapes("N", "N.0", "N.00", "-N", "N0000", "0.000N", "0", "0.0", "nan", "Infinity"),
    "real": floats,
    "double precision": floats,
    "text": strings(),
    "varchar(40)": strings(),
    "char(40)": strings(),
    "bpchar": strings(),
    "bytea": strings(lambda text: "\\x" + text.replace(" ", "\0").encode().hex()),
    "uuid": integers(2**127, lambda n: str(uuid.UUID(int=n % 2**128))),
    "date": integers(700_000, lambda n: str(EPOCH.date() + timedelta(days=n)), INFINITE),
    "timestamp": instants,
    "timestamptz": instants,
    "time": shapes("N:00", "00:N", "N:00:00.000001", "00:00", "24:00"),
    "timetz": shapes("N:00+00", "N:00+N", "00:00-N", "N:00-01"),
    "interval": shapes("N days", "H hours", "N mons", "N days -H hours", "-N days", "30 days", "1 mon"),
    "json": shapes("N", "N.0", '"N"', '{"a":N}', '{"a": N}', '{"a":0,"a":N}', "null"),
    "jsonb": shapes("N", "N.0", '"N"', "[N]", "[[N]]", '{"a":N,"b":0}', '{"a":0,"b":N}', "null", "{}", "[]"),
    "bigint[]": shapes("{N}", "{{N}}", "[0:0]={N}", "{N,null}", "{null,N}", "{N,0}", "{}", "{1}", "{4294967296}"),
    "text[]": shapes("{N}", '{"N "}', '{N,""}', "{N,null}", '{N,"null"}', "{}"),
    "numrange": shapes("[0,N]", "[0,N)", "[0,N.0]", "[0,N0000]", "empty", "(,)"),
    "inet": shapes("10.0.0.N", "10.0.0.N/8", "10.0.N.0", "::ffff:10.0.0.N"),
    "money": integers(10**15, lambda n: str(Decimal(n) / 100)),
    "bit varying": shapes("", "0", "00", "1", "10", "01"),
    "mood": lambda _: ["sad", "so so", "happy"],
    "pair": shapes("(N,)", '(N,"")', "(,N)", "(,)", "(N,N)"),
}
WEAK_IN_VERSION_1 = ("numeric(18,8)", "bigint", "timestamptz", "bpchar")


def draw_case(chance, draw):
    """Return the cells (a and b of one row, then of the other) before and after two changes."""
    mine = [*draw(chance), None]
    other = [*draw(chance), None]
    first, second = chance.choice(((0, 2), (0, 2), (0, 2), (0, 1), (0, 3)))  # mostly in one column, where sums cancel
    before = [chance.choice(mine) for _ in range(4)]
    old = chance.choice((0, chance.randrange(len(mine))))
    new = chance.randrange(len(mine))
    at_old = min(old, len(other) - 1)
    at_new = min(new, len(other) - 1)
    olds, news = chance.choice(
        (
            ((mine[old], mine[new]), (mine[new], mine[old])),  # swapped
            ((mine[old], other[at_old]), (mine[new], other[at_new])),  # the same error twice
            ((mine[old], other[at_new]), (mine[new], other[at_old])),  # an error and its inverse
            ((mine[0], other[0]), (mine[1], other[2])),  # one up, one down
            ((mine[old], other[0]), (mine[new], chance.choice(other))),  # unrelated errors
        )
    )
    after = list(before)
    before[first], before[second] = olds
    after[first], after[second] = news
    return before, after


def load(connection, table, kind, cases):
    execute(connection, f"DROP TABLE IF EXISTS {table}")
    execute(
        connection, f"CREATE TABLE {table} (number integer, k integer, a {kind}, b {kind}, PRIMARY KEY (number, k))"
    )
    rows = [(number, k, *cells[2 * k : 2 * k + 2]) for number, cells in enumerate(cases) for k in (0, 1)]
    text = io.StringIO()
    csv.writer(text).writerows([r"\N" if cell is None else cell for cell in row] for row in rows)
    text.seek(0)
    with connection.cursor() as cursor:
        cursor.copy_expert(rf"COPY {table} FROM STDIN (FORMAT csv, NULL '\N')", text)
    connection.commit()


def fingerprints(connection, table, columns, key, numbers, version):
    """Fingerprint each case in PostgreSQL and from its exported rows, and check that the two agree."""
    one = sql.SQL(f"(SELECT * FROM {table} WHERE number = n) AS one")
    each = sql.SQL("SELECT f.* FROM unnest(%s) WITH ORDINALITY AS u (n, place), LATERAL ({}) AS f ORDER BY place")
    rows = fetch(connection, each.format(fingerprint_query(one, columns, key, version)), (numbers,))
    theirs = [parse_fingerprint(row, columns, key, version) for row in rows]
    ordered = sql.SQL(f"(SELECT * FROM {table} ORDER BY number, k) AS ordered")
    exported = pa.Table.from_batches(read_batches(connection, ordered, columns))
    for number, expected in zip(numbers, theirs, strict=True):
        assert fingerprint_batches(exported.slice(2 * number, 2).to_batches(), columns, key, version) == expected, (
            number
        )
    return theirs


def find_unseen(url, kind, count, chance, version=2):
    """Make `count` pairs of changes, and return the cells of those that leave the fingerprint as it was."""
    drawn = (draw_case(chance, TYPES[kind]) for _ in itertools.count())
    changing = (case for case in drawn if sum(old != new for old, new in zip(*case, strict=True)) == 2)
    cases = list(itertools.islice(changing, 2 * count))  # PostgreSQL reads some different texts as the same value
    with closing(connect(url)) as connection:
        prepare_session(connection)
        for side, table in enumerate(("before", "after")):
            load(connection, table, kind, [case[side] for case in cases])
        changed = """SELECT number FROM before o JOIN after n USING (number, k) GROUP BY number
                     HAVING sum((ROW(o.a)::text <> ROW(n.a)::text)::int + (ROW(o.b)::text <> ROW(n.b)::text)::int) = 2
                     ORDER BY number LIMIT %s"""
        numbers = [number for (number,) in fetch(connection, changed, (count,))]
        assert len(numbers) == count, kind
        columns = describe(url, "before")
        unseen = []
        # Every fourth case has a changed column in its key, since key columns are hashed in a chain.
        for key, part in ((("number", "k"), numbers[count // 4 :]), (("number", "k", "a"), numbers[: count // 4])):
            before, after = (
                fingerprints(connection, table, columns, key, part, version) for table in ("before", "after")
            )
            unseen += [cases[number] for number, old, new in zip(part, before, after, strict=True) if old == new]
    return unseen


@pytest.fixture
def url(fresh_settings):
    url = fresh_settings.hot_pg_url.get_secret_value()
    run(url, "CREATE TYPE mood AS ENUM ('sad', 'so so', 'happy')", "CREATE TYPE pair AS (x integer, y text)")
    return url


@pytest.mark.parametrize(
    ("kinds", "pairs"),
    [(WEAK_IN_VERSION_1, 400), pytest.param(tuple(TYPES), 100_000, marks=pytest.mark.slow)],
    ids=["sample", "full"],
)
def test_every_pair_of_small_changes_is_seen(url, kinds, pairs):
    chance = random.Random(choose_seed())
    unseen = {kind: find_unseen(url, kind, -(-pairs // len(kinds)), chance) for kind in kinds}
    assert {kind: (len(cases), cases[0]) for kind, cases in unseen.items() if cases} == {}


@pytest.mark.slow
def test_the_same_changes_cancel_in_version_1(url):
    """Otherwise the test above could pass with changes that any hash sees."""
    chance = random.Random(choose_seed())
    unseen = {kind: len(find_unseen(url, kind, 1500, chance, version=1)) for kind in WEAK_IN_VERSION_1[:3]}
    print("unseen of 1,500:", unseen)
    assert all(unseen.values()), unseen
