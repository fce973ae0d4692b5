"""Check a restored PostgreSQL server: read every relation, check every B-tree, and count the ledger's rows.

Indexes are checked with amcheck. Some packaged servers lack it; there, an ordered index scan must return as many rows
as a sequential scan, in the right order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import psycopg2
from psycopg2 import sql
from pydantic import SecretStr

from tiering.model.backup import lsn_number
from tiering.model.text import plural
from tiering.stores.postgres.connection import execute, fetch, mapped

_RELATIONS = """
    SELECT c.oid, n.nspname, c.relname, c.relkind
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'm', 't', 'S') AND c.relpersistence = 'p'
    ORDER BY c.oid"""

# Non-partial B-trees on plain columns: these can be checked by a forced index scan.
_INDEXES = """
    SELECT n.nspname, t.relname, i.relname, a.attname
    FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_class t ON t.oid = x.indrelid
    JOIN pg_namespace n ON n.oid = t.relnamespace JOIN pg_am m ON m.oid = i.relam
    JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum = x.indkey[0]
    WHERE m.amname = 'btree' AND x.indisvalid AND x.indpred IS NULL AND x.indexprs IS NULL
      AND t.relkind IN ('r', 'm') AND t.relpersistence = 'p' AND NOT x.indisexclusion
    ORDER BY i.oid"""

_WALK = """
    SELECT count(*), count(*) FILTER (WHERE k < before)
    FROM (SELECT {key} k, lag({key}) OVER () before FROM ONLY {table} ORDER BY {key}) w"""

_AMCHECK = """
    SELECT i.relname, c.message FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_am m ON m.oid = i.relam,
         LATERAL (SELECT bt_index_check(i.oid, true)::text AS message) c
    WHERE m.amname = 'btree' AND x.indisvalid AND i.relpersistence = 'p' AND i.relkind = 'i'"""

_OURS = """
    SELECT table_schema, table_name FROM information_schema.tables
    WHERE table_type = 'BASE TABLE' AND table_schema = 'tiering' ORDER BY 1, 2"""


@dataclass
class Findings:
    """What was checked, and the problems found."""

    databases: int = 0
    relations: int = 0
    rows: int = 0
    indexes: int = 0
    has_amcheck: bool = False
    ours: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def facts(self) -> dict[str, object]:
        """Return the counts in the form that the catalogue stores."""
        return {
            "databases": self.databases, "relations": self.relations, "rows": self.rows, "indexes": self.indexes,
            "amcheck": self.has_amcheck, "tables": dict(self.ours),
        }  # fmt: skip


def inspect(url_of: Callable[[str], SecretStr], facts: Mapping[str, Any]) -> Findings:
    """Check every database of a server.

    Args:
        url_of: returns the URL of a database, given its name.
        facts: the backup's facts, which list the extensions of each database.
    """
    findings = Findings()
    with mapped("prove", "restored server"):
        with closing(psycopg2.connect(url_of("template1").get_secret_value())) as connection:
            present = {str(name) for (name,) in fetch(connection, "SELECT datname FROM pg_database WHERE datallowconn")}
        # Databases may have been created or dropped since the backup, so check those that exist now.
        for name in sorted(present - {"template0"}):
            _inspect_database(url_of(name), name, findings, facts.get("extensions", {}).get(name, {}))
    if not present:
        findings.problems.append("the server has no database")
    return findings


def reached(url: SecretStr) -> tuple[int, str]:
    """Return a server's last replayed LSN and its system identifier."""
    query = "SELECT pg_last_wal_replay_lsn()::text, system_identifier::text FROM pg_control_system()"
    with mapped("prove", "restored server"), closing(psycopg2.connect(url.get_secret_value())) as connection:
        [(replayed, system_id)] = fetch(connection, query)
    return lsn_number(replayed or "0/0"), str(system_id)


def _inspect_database(url: SecretStr, name: str, findings: Findings, extensions: Mapping[str, str]) -> None:
    options = "-c statement_timeout=0 -c TimeZone=UTC"
    with closing(psycopg2.connect(url.get_secret_value(), options=options)) as connection:
        connection.autocommit = True
        findings.databases += 1
        installable = {
            (str(n), str(v)) for n, v in fetch(connection, "SELECT name, version FROM pg_available_extension_versions")
        }
        for extension in extensions.items():
            if extension not in installable:
                findings.problems.append(f"{name}: extension {' '.join(extension)} is not installed on this machine")
        _read_relations(connection, name, findings)
        if any(extension == "amcheck" for extension, _ in installable):
            _check_with_amcheck(connection, name, findings)
        else:
            _check_indexes(connection, name, findings)
        for schema, table in fetch(connection, _OURS):
            counted = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(schema, table))
            findings.ours[f"{name}.{schema}.{table}"] = int(fetch(connection, counted)[0][0])


def _read_relations(connection: Any, database: str, findings: Findings) -> None:
    """Read every row. COPY also reads the TOAST values, because it has to output them."""
    for _, schema, relation, kind in fetch(connection, _RELATIONS):
        name = sql.Identifier(schema, relation)
        if kind in ("r", "m"):
            statement = sql.SQL("COPY (SELECT * FROM {}) TO '/dev/null' (FORMAT binary)").format(name)
        else:
            statement = sql.SQL("SELECT count(*) FROM {}").format(name)
        try:
            with connection.cursor() as cursor:
                cursor.execute(statement)
                findings.rows += max(0, cursor.rowcount) if kind in ("r", "m") else 0
            findings.relations += 1
        except psycopg2.Error as exc:
            if exc.pgcode in ("0A000", "42883"):
                continue  # the type has no binary output function, which is not corruption
            findings.problems.append(f"{database}: {schema}.{relation}: {' '.join(str(exc).split())}")


def _check_with_amcheck(connection: Any, database: str, findings: Findings) -> None:
    findings.has_amcheck = True
    try:
        execute(connection, "CREATE EXTENSION IF NOT EXISTS amcheck")
        findings.indexes += len(fetch(connection, _AMCHECK))
    except psycopg2.Error as exc:
        findings.problems.append(f"{database}: {' '.join(str(exc).split())}")


def _check_indexes(connection: Any, database: str, findings: Findings) -> None:
    """Scan each index in order, and compare the row count with that of a sequential scan."""
    counts: dict[tuple[str, str], int] = {}
    for schema, table, index, column in fetch(connection, _INDEXES):
        name, key = sql.Identifier(schema, table), sql.Identifier(column)
        try:
            with connection.cursor() as cursor:
                if (schema, table) not in counts:
                    cursor.execute(
                        "SET enable_indexscan = off; SET enable_indexonlyscan = off; SET enable_seqscan = on"
                    )
                    cursor.execute(sql.SQL("SELECT count(*) FROM ONLY {}").format(name))
                    counts[schema, table] = int(cursor.fetchall()[0][0])
                cursor.execute("SET enable_indexscan = on; SET enable_indexonlyscan = on; SET enable_seqscan = off")
                statement = sql.SQL(_WALK).format(key=key, table=name)
                cursor.execute(sql.SQL("EXPLAIN {}").format(statement))
                if not any(f" {index} on " in str(line) for (line,) in cursor.fetchall()):
                    continue  # the planner chose another index with the same order, which is checked separately
                cursor.execute(statement)
                walked, wrong = cursor.fetchall()[0]
        except psycopg2.Error as exc:
            if exc.pgcode != "42883":  # the key's type has no < operator
                findings.problems.append(f"{database}: index {schema}.{index}: {' '.join(str(exc).split())}")
            continue
        findings.indexes += 1
        if walked != counts[schema, table] or wrong:
            cause = f"returns {plural(walked, 'row')}, {wrong} out of order, and the table has {counts[schema, table]}"
            findings.problems.append(f"{database}: index {schema}.{index} {cause}")
