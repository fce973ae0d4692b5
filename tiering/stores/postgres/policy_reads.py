"""Find out whether a PostgreSQL row-level security policy reads a table whose rows Tiering moves.

The policy may read the table directly, or through views, functions and other policies. PostgreSQL records no
dependencies for a function whose body is a string, so every name in such a body is assumed to be a reference.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import fetch
from tiering.stores.postgres.partitions import regclass

# The objects that a parse tree or a source text uses, with their own trees and texts. Lower OIDs are built in.
_USED_OBJECTS = """
    SELECT pg_describe_object(tableoid, oid, 0),
           coalesce(pg_partition_root(oid), oid) IN (SELECT to_regclass(unnest(%(tiered)s::text[]))),
           concat((SELECT string_agg(ev_action::text, '') FROM pg_rewrite WHERE ev_class = c.oid AND ev_type = '1'),
                  (SELECT string_agg(polqual::text, '') FROM pg_policy
                   WHERE polrelid = c.oid AND relrowsecurity AND polcmd IN ('r', '*'))), ''
    FROM pg_class c
    WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v') AND (oid = ANY(%(relations)s::oid[]) OR relname = ANY(%(names)s))
    UNION ALL
    SELECT pg_describe_object(tableoid, oid, 0), false, concat(prosqlbody), prosrc FROM pg_proc
    WHERE oid >= 16384 AND (oid = ANY(%(functions)s::oid[]) OR proname = ANY(%(names)s))
    ORDER BY 2 DESC, 1"""


def find_tiered_read(connection: Connection, parse_tree: str, tiered_tables: Sequence[str]) -> str | None:
    """Describe how a row-level security condition may read one of `tiered_tables`; None if it reads none."""
    pending = [(parse_tree, "", "")]
    visited = set()
    while pending:
        tree, source, path = pending.pop()
        names = _list_names(source)
        if "execute" in names:
            return f"runs dynamic SQL{path}, which may read a tiered table"
        arguments = {
            "tiered": [regclass(table) for table in tiered_tables],
            "relations": re.findall(r":relid (\d+)", tree),
            "functions": re.findall(r":(?:op)?funcid (\d+)", tree),
            "names": names,
        }
        for name, is_tiered, used_tree, used_source in fetch(connection, _USED_OBJECTS, arguments):
            if is_tiered:
                return f"reads the tiered {name}{path}"
            if name not in visited:
                visited.add(name)
                pending.append((used_tree, used_source, path or f" through {name}"))
    return None


def _list_names(source: str) -> list[str]:
    """List every string in a function's source that may be an identifier.

    Comments are not parsed, so every double quote is treated as the possible start of a quoted name.
    """
    quoted_names = re.findall(r'"(?=((?:[^"]|"")+)")', source)
    return re.findall(r"\w[\w$]*", source.lower()) + [name.replace('""', '"') for name in quoted_names]
