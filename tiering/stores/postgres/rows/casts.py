"""Convert moved rows to a column's new type when they are moved back into a table that a migration has altered.

Tiering has confirmed the migration's type conversion in UTC (table_facts.py), so the cast must be repeated in UTC.
However, the statement that casts the rows also evaluates the table's constraints, which need the database's own time
zone. Where possible, the cast expression therefore specifies UTC explicitly instead of relying on the session's time
zone.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions

_INSTANT = re.compile(r"timestamp(\(\d\))? with time zone")
_WALL_CLOCK = re.compile(r"date|timestamp(\(\d\))? without time zone")
_TIMELESS = re.compile(r"(small|big)int|integer|numeric.*|real|double precision|text|character.*|uuid|bytea|boolean")


@dataclass(frozen=True, slots=True)
class ColumnCast:
    """A cast from one PostgreSQL type to another. The type names are written as `format_type` returns them."""

    source: str
    target: str

    @property
    def needs_utc_session(self) -> bool:
        """Whether the cast may depend on the session's time zone or date style, as one between a time and a text."""
        types = (self.source, self.target)
        are_times = all(_INSTANT.fullmatch(name) or _WALL_CLOCK.fullmatch(name) for name in types)
        return not are_times and not all(map(_TIMELESS.fullmatch, types))

    def select_item(self, column: str) -> sql.Composed:
        """Return the SQL `column::type AS column`. Conversions to or from `timestamptz` use UTC."""
        value = "{0}"
        if _INSTANT.fullmatch(self.source) and _WALL_CLOCK.fullmatch(self.target):
            value = "({0} AT TIME ZONE 'UTC')"
        elif _WALL_CLOCK.fullmatch(self.source) and _INSTANT.fullmatch(self.target):
            value = "({0}::timestamp AT TIME ZONE 'UTC')"
        return sql.SQL(value + "::{1} AS {0}").format(sql.Identifier(column), sql.SQL(self.target))


def find_casts(connection: Connection, source: str, target: str) -> dict[str, ColumnCast]:
    """Return a cast for each column whose type differs between the tables `source` and `target`, by column name."""
    source_types = {name: pg_type for _, name, pg_type, _ in partitions.numbered_columns(connection, source)}
    casts = {}
    for _, name, pg_type, _ in partitions.numbered_columns(connection, target):
        if source_types.get(name, pg_type) != pg_type:
            # A cast to a character type would cut a long value.
            casts[name] = ColumnCast(source_types[name], "text" if pg_type.startswith("character") else pg_type)
    return casts
