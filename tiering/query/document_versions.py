"""Hide outdated versions of documents from a query, comparing `_id`s as MongoDB does.

The dataset's view only hides an old version whose `_id` has the same text as the newer version's. This module also
handles `_id`s that are equal but have different number types, such as 1 and 1.0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from datetime import timedelta

import pyarrow as pa

from tiering.model import Unit
from tiering.query.engine import ColumnDefaults, DatasetScan, quote_identifier, quote_literal, read_parquet_call
from tiering.query.staging import wrap_in_view
from tiering.query.stores import duck
from tiering.stores.bson.id_texts import HAS_NUMBER, comparable_texts, is_among
from tiering.stores.bson.text import parse_id
from tiering.stores.mongo.move_journal import id_hash

IDS_AT_ONCE = 500_000

_NUMBER_TYPE = quote_literal(r'^\{"\$number(\w+)": "[^"]*"\}$')
_HAS_NUMBER = f"starts_with(_id, '{{') AND regexp_matches(_id, {quote_literal(HAS_NUMBER)})"


def hide_other_spellings(engine: duck.Connection, scan: DatasetScan, files: Sequence[str]) -> pa.Table | None:
    """Hide outdated versions of documents whose `_id` has another number type, such as 1 instead of 1.0.

    MongoDB treats such `_id`s as equal, but their text differs. Call this before `define_view`.

    Returns:
        The `_id` and time of each warm or cold document with a number in its `_id` that a hot document replaces, or
        None if no comparison was needed.
    """
    late, sealed, superseded = (_table(scan, place) for place in ("late", "sealed", "superseded"))
    time = quote_identifier(scan.dataset.time_column)
    with duck.map_errors("read", scan.dataset.name):
        newer_types = _list_number_types(engine, f"SELECT _id FROM {late} UNION ALL SELECT _id FROM {sealed}")
        newer_types |= _list_number_types(engine, f"FROM {superseded}")
        if not newer_types:
            return None
        # Integers of one type have one spelling, so the usual numeric `_id`s need not be held in memory.
        if newer_types | _list_number_types(engine, _select_cold(scan, files)) in ({"Int"}, {"Long"}):
            return None
        newer = engine.sql(
            f"""FROM (SELECT _id, true AS is_hot, '-infinity'::TIMESTAMPTZ AS begins, 'infinity'::TIMESTAMPTZ AS ends
                      FROM {late} UNION ALL SELECT _id, false, '-infinity', 'infinity' FROM {sealed}
                      UNION ALL SELECT _id, false, begins, ends FROM {superseded}) WHERE {_HAS_NUMBER}"""
        ).to_arrow_table()
        newer = _with_keys(newer)
        hot_keys = newer.filter(newer["is_hot"])["key"].combine_chunks()
        warm = _select_matching(engine, f"SELECT _id, {time} AS instant FROM {sealed}", hot_keys)
        cold = _select_matching(engine, _select_cold(scan, files), newer["key"].combine_chunks())
        tables = {"newer versions": newer, "warm versions": warm, "cold versions": _with_keys(cold)}
        for name, table in tables.items():
            engine.register(name, table)
        engine.execute(
            f"""INSERT INTO {superseded} SELECT c._id, n.begins, n.ends
                FROM "cold versions" AS c JOIN "newer versions" AS n USING (key) WHERE c._id <> n._id"""
        )
        if warm.num_rows:
            hidden = _table(scan, "hidden")
            engine.execute(f'CREATE OR REPLACE TEMP TABLE {hidden} AS SELECT _id FROM "warm versions"')
            wrap_in_view(engine, f"{scan.dataset.name} sealed", f"ANTI JOIN {hidden} USING (_id)")
        for name in tables:
            engine.unregister(name)
    return pa.concat_tables([warm, cold.filter(is_among(cold["_id"].combine_chunks(), hot_keys))])


def hide_departed(
    engine: duck.Connection, scan: DatasetScan, files: Sequence[str], departed: Mapping[Unit, Set[bytes]]
) -> None:
    """Hide the copies that have these hashed `_id`s in each time range. Call this before `define_view`."""
    time = quote_identifier(scan.dataset.time_column)
    sealed = _table(scan, "sealed")
    with duck.map_errors("read", scan.dataset.name):
        for unit, hashes in departed.items():
            in_unit = f"BETWEEN '{unit.begin.isoformat()}' AND '{(unit.end - timedelta.resolution).isoformat()}'"
            moved = f"SELECT _id, {time} AS instant FROM {sealed} UNION ALL {_select_cold(scan, files)}"
            texts = []
            for batch in engine.sql(f"SELECT _id FROM ({moved}) WHERE instant {in_unit}").to_arrow_reader(IDS_AT_ONCE):
                texts += [text for text in batch["_id"].to_pylist() if id_hash(parse_id(text)) in hashes]
            table = _table(scan, f"departed {unit.slug}")
            engine.execute(f"CREATE OR REPLACE TEMP TABLE {table} AS SELECT unnest(?::VARCHAR[]) AS _id", [texts])
            superseded = _table(scan, "superseded")
            engine.execute(f"INSERT INTO {superseded} SELECT _id, $1, $2 FROM {table}", [unit.begin, unit.end])
            is_departed = f"{time} {in_unit} AND _id IN (FROM {table})"
            wrap_in_view(engine, f"{scan.dataset.name} sealed", f"WHERE ({is_departed}) IS NOT TRUE")


def find_hidden_versions(engine: duck.Connection, scan: DatasetScan, files: Sequence[str]) -> pa.Table:
    """Return the `_id` and time of each warm or cold document whose `_id` also occurs in the hot tier.

    The `_id`s are compared as text, so 1 and 1.0 count as different.
    """
    time = quote_identifier(scan.dataset.time_column)
    moved = f"SELECT _id, {time} AS instant FROM {_table(scan, 'sealed')} UNION ALL {_select_cold(scan, files)}"
    hot = f"SELECT _id FROM {_table(scan, 'late')}"
    with duck.map_errors("read", scan.dataset.name):
        # Without IS TRUE this is a semi join, for which DuckDB keeps the lake's `_id`s in memory, not the hot ones.
        return engine.sql(f"FROM ({moved}) WHERE (_id IN ({hot})) IS TRUE").to_arrow_table()


def _list_number_types(engine: duck.Connection, select: str) -> set[str]:
    """Return the BSON number types, such as "Int" and "Long", of the `_id`s that the SQL query `select` returns.

    The set includes "" if an `_id` is not a plain number but may contain one.
    """
    statement = f"SELECT DISTINCT regexp_extract(_id, {_NUMBER_TYPE}, 1) FROM ({select}) WHERE {_HAS_NUMBER}"
    return {name for (name,) in engine.execute(statement).fetchall()}


def _table(scan: DatasetScan, place: str) -> str:
    return quote_identifier(f"{scan.dataset.name} {place}")


def _select_cold(scan: DatasetScan, files: Sequence[str]) -> str:
    """Return a DuckDB SELECT of the `_id` and time of the documents in the cold tier.

    The SELECT reads the Parquet `files` and the DuckDB table `<dataset> warm`. That table holds the cold documents from
    older files that lack a column for one of the policy's fields.
    """
    sources = [_table(scan, "warm"), *([read_parquet_call(scan, files, ColumnDefaults())] if files else [])]
    time = quote_identifier(scan.dataset.time_column)
    return " UNION ALL ".join(f"SELECT _id, {time} AS instant FROM {source}" for source in sources)


def _select_matching(engine: duck.Connection, select: str, keys: pa.Array) -> pa.Table:
    reader = engine.sql(f"FROM ({select}) WHERE starts_with(_id, '{{')").to_arrow_reader(IDS_AT_ONCE)
    return pa.Table.from_batches([batch.filter(is_among(batch["_id"], keys)) for batch in reader], reader.schema)


def _with_keys(table: pa.Table) -> pa.Table:
    return table.append_column("key", comparable_texts(table["_id"].combine_chunks()))
