"""A table is read in bounded pieces, each row once, and a change between two pieces is noticed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from psycopg2 import sql

from tests.support.pieces import shorten_pieces
from tiering import errors
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres, execute, fetch_one, identifier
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
            CREATE TABLE events AS SELECT id, {body} AS body FROM generate_series(1, {row_count}) id;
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
