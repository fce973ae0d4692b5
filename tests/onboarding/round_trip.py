"""Take shop.sql from `tiering init` to the lake and back while an application writes. For a test and a benchmark."""

from __future__ import annotations

import multiprocessing
import random
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg2

NOW = datetime(2026, 6, 15, 12, tzinfo=UTC)
PARTITIONED = ("t_naive", "t_date", "t_epoch", "t_local")
WRITES = {  # the values of an INSERT, and the assignment of an UPDATE
    "orders": ("%(id)s, 'W' || %(id)s, 1, 'new', 1, %(at)s", "total = total + 1"),
    "events": ("%(id)s, 1, 'w', 0, '[]', %(at)s", "n = n + 1"),
    "trades": ("%(id)s, %(at)s, 'W', 1 / 3.0, 1", "price = price + 1"),
    **dict.fromkeys(PARTITIONED, ("%(id)s, %(at)s, 0", "v = v + 1")),
    "t_epoch": ("%(id)s, extract(epoch FROM %(at)s), 0", "v = v + 1"),
    "order_items": ("", "sku = sku || '+'"),
}
OBJECTS = """
    SELECT concat_ws(' ', nspname, relname, relkind, relacl, pg_get_expr(relpartbound, c.oid), relhasindex)
    FROM pg_namespace n LEFT JOIN pg_class c ON relnamespace = n.oid WHERE nspname !~ '^pg_'
    UNION ALL SELECT tgname FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT concat_ws(' ', conrelid::regclass, pg_get_constraintdef(oid)) FROM pg_constraint
    UNION ALL SELECT proname FROM pg_proc WHERE oid >= 16384"""


def create_shop(site, scale, schema="public", partitioned="hot"):
    script = Path(__file__).with_name("shop.sql").read_text().format(scale=scale, partitioned=partitioned)
    site.sql(f"CREATE SCHEMA {partitioned}; SET search_path = {schema}; {script}")


def round_trip(site, scale, seed):
    """Return the writer's waits in seconds, by command. Raise if it saw an error, or a table differs from its twin."""
    create_shop(site, scale)
    create_shop(site, scale, "twin", "twin")
    site.sql("VACUUM ANALYZE")
    objects = set(site.sql(OBJECTS))
    names = [_table(name) for name in WRITES]
    with _writing(site, seed, days=int(360 * min(1, 2.5 * scale))) as waits:

        def run(*words):
            (site.directory / "command").write_text(words[0])
            return site.ok(*words)

        run("init", *names, "--older-than", "1mo", "--out", "deployments/policies.yaml", "--force")
        run("install")
        run("run", "to-cold", "--at", NOW)
        for name in WRITES:
            [(left, every)] = site.sql(f"SELECT count(*), (SELECT count(*) FROM twin.{name}) FROM {_table(name)}")
            assert left < 0.8 * every, name
            assert site.lake_keys(f"lake/{name}/"), name
        for name in list(WRITES)[:-1]:
            run("untier", name)
        run("uninstall")
    for name in WRITES:
        digest = "SELECT count(*), md5(string_agg(t::text, '' ORDER BY id)) FROM {} t"
        assert site.sql(digest.format(_table(name))) == site.sql(digest.format(f"twin.{name}")), name
    changed = sorted(set(site.sql(OBJECTS)) ^ objects)
    assert not changed, changed
    return waits


def _table(name):
    return f"hot.{name}" if name in PARTITIONED else f"public.{name}"


@contextmanager
def _writing(site, seed, days):
    """Run the writer in a process of its own, where it does not wait for this one's interpreter."""
    waits = {}
    command = site.directory / "command"
    command.touch()
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        writer = pool.submit(_write, site.setting("hot_pg_url"), command, seed, days)
        try:
            yield waits
        finally:
            command.unlink()
            waits |= writer.result()


def _write(url, command, seed, days):
    """Insert, update and delete rows of any age. A write that finds its row is repeated on the twin."""
    draw = random.Random(seed)
    waits = {}
    with closing(psycopg2.connect(url, options="-c TimeZone=UTC")) as connection:
        cursor = connection.cursor()
        last = {}
        for name in WRITES:
            cursor.execute(f"SELECT max(id) FROM twin.{name}")
            [last[name]] = cursor.fetchone()
        for number in range(10**7, 10**9):
            try:
                running = command.read_text()
            except FileNotFoundError:
                break
            name = draw.choice(list(WRITES))
            (values, change) = WRITES[name]
            is_recent = draw.random() < 0.5
            given = {
                "id": number,
                "at": NOW - timedelta(days=draw.uniform(0, 1 if is_recent else days)),
                "old": draw.randint(last[name] - 500 if is_recent else 1, last[name]),
            }
            new = (
                f"VALUES ({values})" if values else "SELECT %(id)s, id FROM {1}.orders WHERE id = 4 * %(old)s FOR SHARE"
            )
            statement = draw.choice(
                [f"INSERT INTO {{0}} {new}", f"UPDATE {{0}} SET {change} WHERE id = %(old)s"]
                + ["DELETE FROM {0} WHERE id = %(old)s"]
            )
            began = time.perf_counter()
            cursor.execute(statement.format(_table(name), "public"), given)
            waits.setdefault(running, []).append(time.perf_counter() - began)
            if (count := cursor.rowcount) or is_recent:  # recent rows never leave
                cursor.execute(statement.format(f"twin.{name}", "twin"), given)
                assert cursor.rowcount == count, (name, statement, given)
            connection.commit()
            time.sleep(0.01)
    return waits
