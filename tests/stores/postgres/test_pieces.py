"""A table is read in bounded pieces, each row once, and a change between two pieces is noticed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from psycopg2 import sql

from tests.support.pg_tables import describe, make_torture
from tests.support.pieces import shorten_pieces
from tests.support.wait import wait_until
from tiering import errors
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres, execute, fetch_one, fetch_value, identifier
from tiering.stores.postgres.copy import read_parallel
from tiering.stores.postgres.fingerprint import fingerprint, fingerprint_batches
from tiering.stores.postgres.hash_buckets import map_buckets
from tiering.stores.postgres.pieces import SplitRelation, split_relation

TABLE = identifier("public.events")
PIECE_BYTES = 64 << 10


@pytest.fixture
def database(fresh_settings: Settings) -> Iterator[Postgres]:
    with closing(Postgres(fresh_settings.hot_pg_url, "test")) as database:
        shorten_pieces(database, piece_bytes=PIECE_BYTES)
        yield database


def run(database: Postgres, statement: str) -> None:
    with closing(database.connect()) as connection:
        connection.autocommit = True
        execute(connection, statement)


def create_events(database: Postgres, row_count: int, body: str = "md5(id::text)") -> None:
    run(
        database,
        f"""DROP TABLE IF EXISTS events;
            CREATE TABLE events WITH (autovacuum_enabled = off)
            AS SELECT id, {body} AS body FROM generate_series(1, {row_count}) id;
            CREATE TRIGGER sealed_rows BEFORE UPDATE ON events
            FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()""",
    )


def select_by_piece(split: SplitRelation, aggregates: str) -> list[Any]:
    statement = sql.SQL(f"SELECT {aggregates} FROM {{}}")
    return list(split.map("test", lambda connection, rows: fetch_one(connection, statement.format(rows))))


def test_a_transaction_reads_no_more_of_a_table_that_is_ten_times_as_large(database: Postgres) -> None:
    for row_count in (0, 3_000, 30_000):
        create_events(database, row_count)
        pieces = select_by_piece(split_relation(database, TABLE, "test"), "array_agg(id), pg_backend_pid(), now()")
        ids = [number for numbers, *_ in pieces for number in numbers or ()]
        assert ids == list(range(1, row_count + 1))
        assert max(len(numbers or ()) for numbers, *_ in pieces) < 1_000
        assert len({piece[1:] for piece in pieces}) == len(pieces)


@pytest.mark.parametrize("convert", ["concat", "to_jsonb"])
def test_long_values_in_one_block_are_spread_over_pieces(database: Postgres, convert: str) -> None:
    long_text = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 600) n)"
    create_events(database, 5_000, f"{convert}(CASE WHEN id BETWEEN 2000 AND 2050 THEN {long_text} ELSE 'short' END)")
    pieces = select_by_piece(split_relation(database, TABLE, "test"), "count(*), coalesce(sum(length(body::text)), 0)")
    assert sum(row_count for row_count, _ in pieces) == 5_000
    assert max(size_bytes for _, size_bytes in pieces) < 2 * PIECE_BYTES


def test_a_change_between_pieces_ends_in_a_retry(database: Postgres) -> None:
    for change in (
        "VACUUM FULL events",
        "ALTER TABLE events ALTER id TYPE bigint",
        "ALTER TABLE events DROP body, ADD body text",
        "TRUNCATE events",
        "INSERT INTO events TABLE events",
        "ALTER TABLE events RENAME TO former; CREATE TABLE events AS TABLE former",
        """ALTER TABLE events DISABLE TRIGGER sealed_rows; DELETE FROM events WHERE id = 1;
           ALTER TABLE events ENABLE TRIGGER sealed_rows""",
    ):
        create_events(database, 3_000)
        split = split_relation(database, TABLE, "test")
        run(database, change)
        with pytest.raises(errors.CommitConflict, match="changed or rewritten"):
            select_by_piece(split, "count(*)")


def test_vacuum_and_a_new_column_do_not_restart_a_read(database: Postgres) -> None:
    create_events(database, 3_000)
    run(database, "VACUUM FULL events")  # a bulk load leaves empty blocks at the end, which VACUUM would truncate
    split = split_relation(database, TABLE, "test")
    run(database, "VACUUM (FREEZE, ANALYZE) events")
    run(database, "ALTER TABLE events ADD note text")
    assert sum(row_count for (row_count,) in select_by_piece(split, "count(*)")) == 3_000


def read_events(database: Postgres, **options: Any) -> Any:
    columns = describe(database.url.get_secret_value(), "events")
    return closing(read_parallel(database, TABLE, columns, "events", rows_per_batch=50, **options))


def count_open_transactions(database: Postgres) -> int:
    statement = """SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND xact_start IS NOT NULL
                   AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""
    with database.transaction("count", "transactions") as connection:
        return int(fetch_value(connection, statement))


def test_readers_end_their_transactions_while_the_consumer_stalls(database: Postgres) -> None:
    create_events(database, 10_000, "id::text")
    with read_events(database, wait_seconds=0.2) as batches:
        rows = next(batches).to_pylist()
        wait_until(lambda: count_open_transactions(database) == 0, "the readers have ended their transactions")
        for batch in batches:
            rows += batch.to_pylist()
    assert sorted((row["id"], row["body"]) for row in rows) == [(number, str(number)) for number in range(1, 10_001)]


def test_every_type_survives_the_wait_in_a_file(database: Postgres) -> None:
    columns = make_torture(database.url.get_secret_value())
    batches = read_parallel(database, identifier("torture"), columns, "torture", wait_seconds=0)
    with database.transaction("hash", "torture") as connection:
        assert fingerprint_batches(batches, columns, ["id"]) == fingerprint(connection, "torture", columns, ["id"])


@pytest.mark.parametrize("change", ["VACUUM FULL events", "ALTER TABLE events ALTER id TYPE numeric"])
def test_a_rewrite_during_an_export_does_not_shorten_it(database: Postgres, change: str) -> None:
    create_events(database, 10_000)
    run(database, "DELETE FROM events WHERE id % 2 = 0")
    with read_events(database, wait_seconds=0) as batches:
        next(batches)
        run(database, change)
        with pytest.raises(errors.CommitConflict):
            list(batches)


@pytest.mark.parametrize(("kind", "rows_max"), [("numeric", 15_000), ("money", 40_000)])
def test_equal_values_share_a_bucket_also_if_their_type_has_no_hash(
    database: Postgres, kind: str, rows_max: int
) -> None:
    create_events(database, 40_000, f"round(id % 1000, id / 10000)::{kind}")
    statement = sql.SQL("SELECT count(*), count(DISTINCT body) FROM {}")
    split = split_relation(database, TABLE, "test")
    buckets: Any = map_buckets(
        split, ["body"], [], lambda connection, rows, _: fetch_one(connection, statement.format(rows))
    )
    assert [sum(counts) for counts in zip(*buckets, strict=True)] == [40_000, 1_000]
    assert max(row_count for row_count, _ in buckets) <= rows_max
