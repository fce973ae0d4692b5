"""Recreate a partition whose rows are being moved back into the application's table.

The partition is built from its parent's current definition, and from its own definition as recorded by
`partition_record.py`. Anything that needs a scan or a rewrite is applied while the new table is still empty, except
that the indexes may be built after the rows. Triggers, policies and grants are added in the transaction that attaches
the table. The functions run in the caller's transaction.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile

import psycopg2
from psycopg2 import sql
from psycopg2.errorcodes import INSUFFICIENT_PRIVILEGE
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.partition_definition import PartitionDefinition, RebuildPhase
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import execute, execute_format
from tiering.stores.postgres.partition_record import COMPRESSION, INDEX_METHOD, POLICY_CLAUSES, STORAGE, fetch_about
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.time_settings import database_times

log = logging.getLogger(__name__)

LOST_POLICIES = "lost_policies"

_OUTDATED = ("42", "3F", "22", "0A", "55000")
"""The SQLSTATEs of a statement that no longer fits the schema, as when its column, role or enum label is gone."""

_NAME = r"""(?:"[^"]*"|[^ "])+"""
_NEW_INDEX = rf"CREATE (UNIQUE )?INDEX |ALTER TABLE {_NAME} ADD CONSTRAINT {_NAME} (PRIMARY KEY|UNIQUE|EXCLUDE) "
_INDEX_CHANGE = rf"(ALTER|REINDEX|COMMENT ON) INDEX |ALTER TABLE {_NAME} (CLUSTER ON|REPLICA IDENTITY USING INDEX) "
_INDEX_STATEMENT = re.compile(f"{_NEW_INDEX}|{_INDEX_CHANGE}")
"""Matches the recorded statements that create or name an index. The stored definitions have no phase for these."""

_PARENT_COLUMNS = f"""
    SELECT attname, concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
               'COMPRESSION ' || nullif({COMPRESSION}, 'DEFAULT'),
               'COLLATE ' || nullif(attcollation, typcollation)::regcollation,
               CASE attgenerated WHEN '' THEN 'DEFAULT (' || pg_get_expr(adbin, adrelid) || ')'
                                 ELSE 'GENERATED ALWAYS AS (' || pg_get_expr(adbin, adrelid) || ') STORED' END),
           attnotnull,
           (SELECT conname FROM pg_constraint WHERE (conrelid, contype, conkey[1]) = (attrelid, 'n', attnum))
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid = {{table}}::regclass AND attnum > 0 ORDER BY attnum"""
_PARENT_CLAUSES = f"""
    SELECT format('ALTER %I SET STORAGE %s', attname, {STORAGE}) FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = {{table}}::regclass AND attstorage <> typstorage
    UNION ALL
    SELECT format('ADD CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)) FROM pg_constraint
    WHERE conrelid = {{table}}::regclass AND contype = 'c' AND convalidated"""
_PARENT_INDEXES = f"""
    SELECT relname, coalesce(spcname, ''), pg_get_constraintdef(k.oid),
           CASE WHEN indisunique THEN 'UNIQUE INDEX' ELSE 'INDEX' END, {INDEX_METHOD}
    FROM pg_index JOIN pg_class i ON i.oid = indexrelid LEFT JOIN pg_tablespace s ON s.oid = reltablespace
    LEFT JOIN pg_constraint k ON (conrelid, conindid) = (indrelid, indexrelid) AND contype <> 'f'
    WHERE indrelid = {{table}}::regclass ORDER BY indexrelid"""
_CHECKS = """SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint
             WHERE conrelid = {table}::regclass AND contype = 'c'"""
_ROW_TRIGGERS = (
    "SELECT tgname FROM pg_trigger WHERE tgrelid = {table}::regclass AND NOT tgisinternal AND tgtype & 1 = 1"
)
_GRANTEES = """SELECT DISTINCT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM pg_class, aclexplode(relacl)
               WHERE oid = {table}::regclass AND grantee <> relowner"""

_SIBLINGS = "SELECT inhrelid FROM pg_inherits WHERE inhparent = {table}::regclass"
_ASSUMED_CLAUSES = f"""
    SELECT 'REPLICA IDENTITY FULL' FROM pg_class WHERE oid IN ({_SIBLINGS}) AND relreplident IN ('f', 'i')
    UNION SELECT format('SET TABLESPACE %I', spcname) FROM pg_class c JOIN pg_tablespace s ON s.oid = reltablespace
    WHERE c.oid = {{table}}::regclass"""
_PROTECTED_TABLES = f"""
    SELECT relforcerowsecurity, (SELECT coalesce(jsonb_object_agg(polname, {POLICY_CLAUSES}), jsonb_build_object())
                                 FROM pg_policy WHERE polrelid = c.oid)
    FROM pg_class c WHERE relrowsecurity"""


def _staged_name(partition: str) -> str:
    return f"tiering_stage.{partition.split('.', 1)[1]}"


@dataclass(frozen=True, slots=True)
class PartitionRebuild:
    """Rebuilds a partition of the application's table, by creating the table `stage` and later attaching it as `name`.

    `column_names` maps field IDs to the current column names in the application's table. With `builds_indexes_last`,
    the table is created without indexes, and the caller must call `add_indexes` once it is filled.
    """

    dataset: Dataset
    unit: Unit
    stage: str
    name: str
    definition: PartitionDefinition
    column_names: Mapping[int, str]
    builds_indexes_last: bool = False

    def count_index_builds(self, connection: Connection) -> int:
        """Return the most indexes that `add_indexes` may build. Changing an index counts too, as it can rewrite it."""
        return len(fetch_about(connection, self.dataset.hot_table, _PARENT_INDEXES)) + len(self._index_statements())

    def create(self, connection: Connection) -> None:
        """Create the empty table that will become the partition, with its storage settings, indexes and valid
        constraints.
        """
        parent = self.dataset.hot_table
        table = _staged_name(self.name)  # PostgreSQL names new indexes after it
        execute(connection, "SET LOCAL default_tablespace = ''")
        create = "CREATE TABLE {} ({}, CONSTRAINT tiering_bounds CHECK ({})) USING heap"
        bounds = partitions.unit_condition(self.unit, self.dataset)
        execute_format(connection, create, table, self._define_columns(connection), bounds)
        for (grantee,) in fetch_about(connection, table, _GRANTEES):  # from ALTER DEFAULT PRIVILEGES
            execute_format(connection, "REVOKE ALL ON {} FROM {}", table, sql.SQL(grantee))
        for (clause,) in fetch_about(connection, parent, _PARENT_CLAUSES):
            execute_format(connection, "ALTER TABLE {} {}", table, sql.SQL(clause))
        if not self.definition.version:
            clauses = fetch_about(connection, parent, _ASSUMED_CLAUSES)
            self._try_each(connection, [f"ALTER TABLE {regclass(table)} {clause}" for (clause,) in clauses])
        statements = self.definition.statements_of(RebuildPhase.EMPTY)
        if self.builds_indexes_last:
            statements = [statement for statement in statements if not _INDEX_STATEMENT.match(statement)]
        else:
            self._create_parent_indexes(connection, table)
        self._replay(connection, table, statements)
        partitions.rename_table(connection, table, self.stage)

    def add_indexes(self, connection: Connection) -> None:
        """Build the indexes of the filled table, and run the recorded statements that name them."""
        table = _staged_name(self.name)
        partitions.rename_table(connection, self.stage, table)
        self._create_parent_indexes(connection, table)
        self._replay(connection, table, self._index_statements())
        partitions.rename_table(connection, table, self.stage)

    def _index_statements(self) -> list[str]:
        return list(filter(_INDEX_STATEMENT.match, self.definition.statements_of(RebuildPhase.EMPTY)))

    def add_foreign_keys(self, connection: Connection) -> None:
        """Add the partition's own foreign keys as NOT VALID. The caller validates them afterwards."""
        table = _staged_name(self.name)
        partitions.rename_table(connection, self.stage, table)
        self._replay(connection, table, self.definition.statements_of(RebuildPhase.FOREIGN_KEYS))
        partitions.rename_table(connection, table, self.stage)

    def plan_protection(self, connection: Connection) -> list[str]:
        """Return the statements that give the partition the same row-level security as the other partitions.

        The list is empty if the partition's own row-level security was recorded.
        """
        if self.definition.statements_of(RebuildPhase.ROW_SECURITY):
            return []
        parent = self.dataset.hot_table
        siblings = fetch_about(connection, parent, f"{_PROTECTED_TABLES} AND oid IN ({_SIBLINGS}) ORDER BY relname")
        if not siblings and not self.definition.version and len(partitions.child_tables(connection, parent)) <= 1:
            # Only the default partition is left, which may be ours.
            siblings = fetch_about(connection, parent, f"{_PROTECTED_TABLES} AND oid = {{table}}::regclass")
        if not siblings:
            return []
        table = regclass(self.name)
        statements = [f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"]
        if any(is_forced for is_forced, _ in siblings):
            statements.append(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY")
        if len({frozenset(policies.values()) for _, policies in siblings}) > 1:
            log.warning(
                "%s gets row-level security without policies, because the other partitions have differing "
                "policies. Create the policies for this partition yourself.",
                self.name,
            )
        elif policies := siblings[0][1]:
            creations = [f"CREATE POLICY {quote_name(name)} ON {table} {clauses}" for name, clauses in policies.items()]
            statements.append("; ".join(creations))
        return statements

    def attach(self, connection: Connection, protection: Sequence[str]) -> None:
        """Rename the filled staging table, apply the rest of the partition's definition, and attach it.

        `protection` contains the statements from `plan_protection`.
        """
        parent = self.dataset.hot_table
        partitions.rename_table(connection, self.stage, self.name)
        owner_partitions.copy_owner(connection, self.name, parent)
        self._replay(
            connection, self.name, self.definition.statements_of(RebuildPhase.FILLED, RebuildPhase.ROW_SECURITY)
        )
        self._try_each(connection, protection)
        own_checks = dict(fetch_about(connection, self.name, _CHECKS))
        for name, check in fetch_about(connection, parent, _CHECKS):
            if name not in own_checks:  # it is NOT VALID, so the rows need not meet it
                statement = "ALTER TABLE {} ADD CONSTRAINT {} {}"
                execute_format(connection, statement, self.name, sql.Identifier(name), sql.SQL(check))
        for (name,) in fetch_about(connection, parent, _ROW_TRIGGERS):  # the parent may have taken one over
            execute_format(connection, "DROP TRIGGER IF EXISTS {} ON {}", sql.Identifier(name), self.name)
        with self._inheriting_foreign_keys(connection):
            partitions.attach(connection, parent, self.name, self.unit, self.dataset)
        execute_format(connection, "ALTER TABLE {} DROP CONSTRAINT tiering_bounds", self.name)
        self._try_each(connection, self.definition.statements_of(RebuildPhase.ATTACHED))

    def _define_columns(self, connection: Connection) -> sql.SQL:
        """Return the SQL definitions of the parent table's columns, in the order that the original partition had."""
        definitions = {}
        for name, text, is_not_null, constraint in fetch_about(connection, self.dataset.hot_table, _PARENT_COLUMNS):
            if constraint:
                text += f" CONSTRAINT {quote_name(self.definition.constraint_names.get(constraint, constraint))}"
            definitions[name] = f"{text} NOT NULL" if is_not_null else text
        kept_names = {self.column_names.get(field_id) for _, field_id in self.definition.columns}
        # A column that was dropped and added again has its old name, but comes after the others.
        added_names = set(takewhile(lambda name: name not in kept_names, reversed(definitions)))
        recorded_names = [
            self.column_names.get(field_id, name)
            for name, field_id in self.definition.columns
            if field_id in self.column_names or not field_id or name not in added_names
        ]
        names = dict.fromkeys([*recorded_names, *definitions])
        return sql.SQL(", ".join(definitions[name] for name in names if name in definitions))

    def _create_parent_indexes(self, connection: Connection, table: str) -> None:
        set_tablespace = "SELECT set_config('default_tablespace', %s, true)"
        for index, tablespace, key, kind, method in fetch_about(connection, self.dataset.hot_table, _PARENT_INDEXES):
            name = self.definition.index_names.get(index)
            if name == "":
                continue
            quoted_name = ""
            if name and not partitions.relation_exists(connection, f"tiering_stage.{name}"):
                quoted_name = quote_name(name)
            execute(connection, set_tablespace, (tablespace,))
            if key:
                constraint = f"CONSTRAINT {quoted_name}" if quoted_name else ""
                statement = f"ALTER TABLE {regclass(table)} ADD {constraint} {key}"
            else:
                statement = f"CREATE {kind} {quoted_name} ON {regclass(table)} {method}"
            with database_times(connection):  # building an index evaluates its expressions
                execute(connection, statement)
        execute(connection, set_tablespace, ("",))

    @contextmanager
    def _inheriting_foreign_keys(self, connection: Connection) -> Iterator[None]:
        """Make an ATTACH PARTITION in the block adopt the partition's copies of the parent's foreign keys.

        Among equivalent keys, PostgreSQL adopts the first by name, so the copies temporarily get names that sort first.
        """
        own_names = {name for name, _, _ in owner_partitions.foreign_keys(connection, self.name)}
        parent_keys = owner_partitions.foreign_keys(connection, self.dataset.hot_table)
        names = {name: self.definition.constraint_names.get(name, name) for name, _, _ in parent_keys}
        with _renaming(connection, self.name, "CONSTRAINT", {name: names[name] for name in own_names & names.keys()}):
            yield

    def _replay(self, connection: Connection, table: str, statements: Sequence[str]) -> None:
        """Run recorded DDL statements on the table.

        Columns that have been renamed since the statements were recorded get their old names back temporarily.
        """
        old_names = {}
        for name, field_id in self.definition.columns:
            if self.column_names.get(field_id, name) != name:
                old_names[self.column_names[field_id]] = name
        for field_id, name in self.column_names.items():
            if name in old_names.values():  # another column has taken an old name
                old_names.setdefault(name, f"tiering_f{field_id}")
        _rename_columns(connection, table, old_names)
        with database_times(connection):  # adding a CHECK constraint evaluates it
            self._try_each(connection, statements)
        _rename_columns(connection, table, {old: new for new, old in old_names.items()})

    def _try_each(self, connection: Connection, statements: Iterable[str]) -> None:
        """Run statements, logging and skipping any that no longer fit the schema.

        A migration must not prevent rows from being moved back.
        """
        for statement in statements:
            execute(connection, "SAVEPOINT rebuild")
            try:
                execute(connection, f"{statement}; RELEASE rebuild")
            except psycopg2.Error as exc:
                # A privilege can be granted for the next attempt, whereas a skipped trigger or owner stays lost.
                if exc.pgcode == INSUFFICIENT_PRIVILEGE or not (exc.pgcode or "").startswith(_OUTDATED):
                    raise
                if statement.startswith("CREATE POLICY") and LOST_POLICIES not in self.dataset.acknowledge:
                    cause = f"its row-level security policies cannot be created again: {exc.diag.message_primary}"
                    hint = (
                        "Restore what the policies need. To get the partition back without any of its policies, add "
                        f"`acknowledge: [{LOST_POLICIES}]` to the dataset {self.dataset.name}. A query that names the "
                        "partition then finds no rows."
                    )
                    raise errors.SchemaMismatch("untier", self.name, cause, hint) from None
                execute(connection, "ROLLBACK TO rebuild; RELEASE rebuild")
                log.warning(
                    "a property was not restored on %s: %s. The failed statement was: %s",
                    self.name,
                    exc.diag.message_primary,
                    statement,
                )


def _rename_columns(connection: Connection, table: str, new_names: Mapping[str, str]) -> None:
    with _renaming(connection, table, "COLUMN", new_names):
        pass


@contextmanager
def _renaming(connection: Connection, table: str, kind: str, new_names: Mapping[str, str]) -> Iterator[None]:
    """Rename columns or constraints by way of temporary names, so that two of them can swap names.

    The temporary names are in effect during the `with` block, and sort before all other names.
    """
    statement = f"ALTER TABLE {{}} RENAME {kind} {{}} TO {{}}"
    for number, name in enumerate(new_names):
        execute_format(connection, statement, table, sql.Identifier(name), sql.Identifier(f" tiering {number}"))
    yield
    for number, name in enumerate(new_names.values()):
        execute_format(connection, statement, table, sql.Identifier(f" tiering {number}"), sql.Identifier(name))
