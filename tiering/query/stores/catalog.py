"""Ask PostgreSQL what a table's types are based on, and how it orders their values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from psycopg2 import sql

from tiering.model import Dataset
from tiering.query.plan.text_types import TextType, classify_type
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.partitions import hot_parent, regclass


def text_types(database: Postgres, dataset: Dataset, columns: Sequence[str]) -> dict[str, TextType]:
    """Describe columns that are stored as text. Domains are resolved, and those over plain text are left out."""
    with database.transaction("describe", dataset.name, read_only=True) as connection:
        rows = fetch(
            connection,
            """WITH RECURSIVE based (name, type) AS (
                   SELECT attname, atttypid FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attname = ANY(%s)
                   UNION ALL SELECT name, typbasetype FROM based JOIN pg_type ON oid = type WHERE typtype = 'd')
               SELECT name, format_type(t.oid, -1), t.typname, t.typtype = 'e', e.typname
               FROM based JOIN pg_type t ON t.oid = type AND t.typtype <> 'd'
               LEFT JOIN pg_type e ON e.oid = t.typelem AND t.typcategory = 'A'""",
            (regclass(hot_parent(dataset)), list(columns)),
        )
    return {name: kind for name, *entry in rows if (kind := classify_type(*entry))}


def group_equal_values(database: Postgres, kind: TextType, texts: Sequence[str]) -> list[list[str]]:
    """Sort texts as values of a type, and group those that are equal, the shortest first.

    Raises:
        PermanentError: a text is not a value of the type, or the type has no order.
    """
    statement = """SELECT array_agg(x ORDER BY length(x), x COLLATE "C") FROM unnest({texts}::text[]) AS x
                   GROUP BY x::{type} ORDER BY x::{type}"""
    return [group for (group,) in _query_texts(database, statement, kind, texts)]


def canonical_spellings(database: Postgres, kind: TextType, texts: Sequence[str]) -> dict[str, str]:
    """Map texts to PostgreSQL's spelling of their values. Raises as `group_equal_values`."""
    return dict(_query_texts(database, "SELECT x, x::{type}::text FROM unnest({texts}::text[]) AS x", kind, texts))


def _query_texts(database: Postgres, statement: str, kind: TextType, texts: Sequence[str]) -> list[tuple[Any, ...]]:
    if not texts:
        return []
    # `format_type` has quoted the name.
    composed = sql.SQL(statement).format(texts=sql.Literal(list(texts)), type=sql.SQL(kind.name))
    with database.transaction("compare", kind.name, read_only=True) as connection:
        return fetch(connection, composed)
