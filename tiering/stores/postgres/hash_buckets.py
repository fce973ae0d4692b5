"""Split a large table into hash buckets, so that duplicates can be found in one short transaction per bucket."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import closing

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres.connection import column_list, execute, execute_format, map_errors
from tiering.stores.postgres.pieces import SplitRelation
from tiering.stores.progress import Progress

log = logging.getLogger(__name__)

type ReadBucket[Result] = Callable[[Connection, sql.Composable, Sequence[str]], Result]

PIECES_PER_BUCKET = 8
_BUCKETS = "pg_temp.tiering_buckets"


def map_buckets[Result](
    split: SplitRelation, grouped: Sequence[str], kept: Sequence[str], read: ReadBucket[Result]
) -> list[Result]:
    """Split a relation into parts, call `read` on each part, and return the results.

    Rows that are equal in the `grouped` columns are always in the same part. A small relation is a single part. For a
    large relation, the `grouped` and `kept` columns are first copied to a temporary table, which writes no WAL.

    `read` receives a connection, the part, and the part's column names. An empty list of names means all columns.
    """
    if len(split.pieces) > PIECES_PER_BUCKET:
        try:
            return _map_copied_buckets(split, grouped, list(dict.fromkeys([*grouped, *kept])), read)
        except (errors.AccessDenied, errors.SchemaMismatch) as exc:  # no TEMPORARY privilege, or a type without a hash
            log.warning("%s is searched for duplicates in one long statement: %s", split.subject, exc.cause)
    with split.whole().transaction("find duplicates in") as connection:
        return [read(connection, split.relation, ())]


def _map_copied_buckets[Result](
    split: SplitRelation, grouped: Sequence[str], names: Sequence[str], read: ReadBucket[Result]
) -> list[Result]:
    operation = "find duplicates in"
    bucket_count = -(-len(split.pieces) // PIECES_PER_BUCKET)
    select = sql.SQL("SELECT abs(mod(hash_record_extended(ROW({}), 0), {}))::int AS _bucket, {} FROM").format(
        column_list(grouped), sql.Literal(bucket_count), column_list(names)
    )
    progress = Progress(operation, split.subject, 2)
    results = []
    with closing(split.database.connect(operation)) as connection, map_errors(operation, split.subject):
        create = "DROP TABLE IF EXISTS {0}; CREATE TABLE {0} AS {1} {2} WITH NO DATA; CREATE INDEX ON {0} (_bucket)"
        execute_format(connection, create, _BUCKETS, select, split.relation)
        connection.commit()
        for piece in split.pieces:
            # In this order a bucket's rows share blocks, so that all buckets together read the table once.
            insert = sql.SQL("INSERT INTO {} {} {} ORDER BY 1").format(sql.SQL(_BUCKETS), select, piece.relation)
            with split.reading(connection):
                row_count = execute(connection, insert)
            connection.commit()
            progress.advance(row_count, work=1 / len(split.pieces))
        for bucket in range(bucket_count):
            rows = sql.SQL("(SELECT * FROM {} WHERE _bucket = {}) AS bucket")
            split.prefer_range_scan(connection)
            results.append(read(connection, rows.format(sql.SQL(_BUCKETS), sql.Literal(bucket)), names))
            connection.commit()
            progress.advance(0, work=1 / bucket_count)
    return results
