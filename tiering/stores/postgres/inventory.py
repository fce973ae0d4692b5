"""List the objects and properties of a table, such as triggers, that may make it unsafe to move its rows.

This module only reads the catalogs. policy/inventory.py evaluates the results.

Each UNION branch of the SQL below returns the kind, name and detail of items that belong to the relation `c`, using
index lookups. The number of statements does not depend on the number of partitions. The server filters out the kinds
that are never reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.policy.inventory import COLUMNS_MAX, InventoryItem, TablePart, evaluate_items, list_silent_kinds
from tiering.policy.obstacles import Obstacle
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.hypertables.jobs import find_unsafe_refreshes, find_unsafe_retentions
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.owner_triggers import CAN_DISABLE
from tiering.stores.postgres.partitions import regclass

_FEW_RELATIONS_MAX = 50

# An object is the relation's own if it is dropped with it. The relations that depend on the whole of `c` in that way
# are its TOAST table, its columns, indexes without a column, and its partitions, which have an inventory of their own.
_DEPENDENCIES = """
    SELECT kind, CASE kind WHEN 'view' THEN (SELECT ev_class::regclass::text FROM pg_rewrite WHERE oid = objid)
                           ELSE pg_describe_object(classid, objid, 0) END, '' FROM (
        SELECT classid, objid, CASE
            WHEN classid = 'pg_constraint'::regclass AND (SELECT conparentid FROM pg_constraint WHERE oid = objid) <> 0
                THEN 'inherited constraint'
            WHEN classid = 'pg_rewrite'::regclass AND (SELECT rulename FROM pg_rewrite WHERE oid = objid) = '_RETURN'
                THEN 'view'
            WHEN NOT bool_or(deptype IN ('a', 'i', 'P', 'S')) THEN 'other ' || classid::regclass
            WHEN classid = 'pg_class'::regclass THEN (
                SELECT CASE WHEN relkind = 'S' THEN 'own sequence' WHEN relkind IN ('i', 'I') THEN 'own index'
                            ELSE 'own pg_class' END FROM pg_class WHERE oid = objid)
            WHEN classid = 'pg_trigger'::regclass AND (SELECT tgrelid FROM pg_trigger WHERE oid = objid) <> c.oid
                THEN 'other pg_trigger'
            ELSE 'own ' || classid::regclass END AS kind
        FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid
         AND NOT (classid = 'pg_class'::regclass AND (objid = c.oid OR refobjsubid = 0 AND deptype IN ('a', 'i')))
        GROUP BY classid, objid) dependent
    UNION ALL
    SELECT 'row type', pg_describe_object(classid, objid, objsubid), '' FROM pg_depend
    WHERE refclassid = 'pg_type'::regclass AND deptype <> 'i'
      AND refobjid = ANY (ARRAY[c.reltype, (SELECT typarray FROM pg_type WHERE oid = c.reltype)])
    UNION ALL
    SELECT CASE WHEN refclassid = 'pg_extension'::regclass
                 AND (SELECT extname FROM pg_extension WHERE oid = refobjid) = 'citus' THEN 'citus table'
                ELSE 'uses ' || refclassid::regclass END, pg_describe_object(refclassid, refobjid, 0), '' FROM pg_depend
    WHERE classid = 'pg_class'::regclass AND objid = c.oid"""

_SETTINGS = """
    SELECT 'relkind ' || c.relkind::text, 'its kind', ''
    UNION ALL SELECT 'persistence ' || c.relpersistence::text, 'its persistence', ''
    UNION ALL SELECT 'typed table', 'the type ' || c.reloftype::regtype, '' WHERE c.reloftype <> 0
    UNION ALL SELECT 'option ' || substring(setting FROM '^[^_=]*'), setting, '' FROM unnest(c.reloptions) setting
    UNION ALL SELECT 'access method', amname::text, '' FROM pg_am
              WHERE oid = c.relam AND amhandler <> 'pg_catalog.heap_tableam_handler'::regproc
    UNION ALL SELECT 'security label', provider, '' FROM pg_seclabel
              WHERE objoid = c.oid AND classoid = 'pg_class'::regclass"""

# A role that only reads, as for `tiering plan`, owns neither the table nor its partitions.
_OF_PARTITION = """
    SELECT 'other owner', quote_ident(current_user), c.relowner::regrole::text
    WHERE c.relowner <> (SELECT relowner FROM pg_class WHERE oid = %(root)s) AND NOT pg_has_role(c.relowner, 'USAGE')
    UNION ALL SELECT 'hidden rows', quote_ident(current_user), ''
              WHERE c.relforcerowsecurity AND row_security_active(c.oid)
    UNION ALL SELECT 'other grantor', grantor::regrole::text, ''
              FROM (SELECT c.relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0)
                   lists (acl), aclexplode(acl) WHERE cardinality(acl) > 0 AND grantor <> c.relowner
    UNION ALL SELECT 'other statistics', stxname::text, '' FROM pg_statistic_ext
              WHERE stxrelid = c.oid AND stxowner <> c.relowner AND NOT pg_has_role(stxowner, 'USAGE')
    UNION ALL SELECT 'own generation', a.attname::text, '' FROM pg_attribute a
              WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped AND (
                  SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE (adrelid, adnum) = (c.oid, a.attnum)
              ) IS DISTINCT FROM (
                  SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef
                  JOIN pg_attribute p ON (adrelid, adnum) = (p.attrelid, p.attnum)
                  WHERE adrelid = %(root)s AND p.attname = a.attname AND p.attgenerated <> '')
    UNION ALL SELECT 'partition subscription', subname::text, ''
              FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid WHERE srrelid = c.oid"""

# What PostgreSQL checks when a partition is created and given to its owner.
_RETURN_PRIVILEGES = """
    SELECT 'privilege to return', quote_ident(role), privilege FROM (
        SELECT pg_get_userbyid(c.relowner), 'CREATE ON SCHEMA ' || c.relnamespace::regnamespace
        WHERE NOT has_schema_privilege(c.relowner, c.relnamespace, 'CREATE')
        UNION ALL SELECT current_user, 'CREATE ON TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace
                  WHERE oid = c.reltablespace AND NOT has_tablespace_privilege(oid, 'CREATE')
        UNION ALL SELECT current_user, 'EXECUTE ON FUNCTION ' || tgfoid::regprocedure FROM pg_trigger
                  WHERE tgrelid = c.oid AND NOT has_function_privilege(tgfoid, 'EXECUTE')
        UNION ALL SELECT current_user, 'REFERENCES ON ' || confrelid::regclass FROM pg_constraint
                  WHERE conrelid IN (c.oid, %(root)s) AND contype = 'f' AND conparentid = 0
                    AND NOT has_any_column_privilege(confrelid, 'REFERENCES')) missing (role, privilege)
    WHERE pg_has_role(c.relowner, 'USAGE') AND current_setting('is_superuser') = 'off'"""

# The bits of tgtype are 1 for ROW, 2 for BEFORE, 4 for INSERT and 8 for DELETE. PostgreSQL 14 calls an inherited
# trigger internal, and TimescaleDB's ts_insert_blocker never sees a row. A child's row leaves only with the parent row
# that it refers to, so that key need not be validated.
_WRITES = f"""
    SELECT CASE WHEN tgtype & 8 <> 0 THEN 'delete trigger' ELSE 'insert trigger' END, tgname::text, ''
    FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('O', 'A') AND tgtype & 12 <> 0 AND %(is_by_rows)s
     AND (tgtype & 8 <> 0 OR NOT {CAN_DISABLE})
     AND (NOT tgisinternal OR tgparentid <> 0 AND tgconstraint = 0)
     AND CASE WHEN tgname <> 'ts_insert_blocker' AND NOT starts_with(tgname, %(trigger_prefix)s)
              THEN strpos(pg_get_triggerdef(oid), '''tiering.moving''') = 0 END
    UNION ALL SELECT 'write rule', rulename::text, '' FROM pg_rewrite
              WHERE ev_class = c.oid AND c.oid = %(target)s AND ev_type IN ('3', '4') AND ev_enabled IN ('O', 'A')
    UNION ALL SELECT 'unvalidated constraint', conname::text, quote_ident(conname) FROM pg_constraint k
              WHERE conrelid = c.oid AND NOT convalidated AND confrelid IS DISTINCT FROM to_regclass(%(parent)s)
                AND to_jsonb(k) ->> 'conenforced' IS DISTINCT FROM 'false'
    UNION ALL SELECT 'exclusion constraint', conname::text, '' FROM pg_constraint k
              WHERE conrelid = c.oid AND c.oid = %(root)s
                AND (contype = 'x' OR contype <> 'f' AND to_jsonb(k) ->> 'conperiod' = 'true')
    UNION ALL SELECT 'foreign key', conrelid::regclass || ': ' || conname, '' FROM pg_constraint
              WHERE oid = ANY (ARRAY(SELECT objid FROM pg_depend WHERE refclassid = 'pg_class'::regclass
                                        AND refobjid = c.oid AND refobjsubid > 0))
                AND confrelid = c.oid AND (conparentid = 0 OR c.oid = %(root)s)
    UNION ALL SELECT 'subscription', subname::text, ''
              FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
              WHERE srrelid = ANY (c.oid || ARRAY(SELECT pg_partition_ancestors(c.oid)::oid))
    UNION ALL SELECT 'partitioned default', '', '' WHERE c.relkind = 'p' AND c.oid = %(target)s AND c.oid <> %(root)s
    UNION ALL SELECT CASE WHEN EXISTS (
                         SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
                         EXCEPT SELECT attname FROM pg_attribute WHERE attrelid = %(root)s)
                     THEN 'wider table' ELSE 'inheriting table' END, %(table)s, ''
              WHERE c.oid <> %(root)s AND NOT c.relispartition AND NOT %(is_hypertable)s"""

# A type leads to those of its domain, elements, fields and range. Text search configurations are as stable as types.
_COLUMNS = """
    SELECT 'generated ' || attgenerated::text, attname::text, '' FROM pg_attribute
    WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped
    UNION ALL SELECT 'too many columns', (count(*) + %(inherited_count)s)::text, '' FROM pg_attribute
              WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
              HAVING count(*) + %(inherited_count)s > %(columns_max)s
    UNION ALL SELECT 'confusable columns', string_agg(name, ' and ' ORDER BY name), '' FROM (
                  SELECT attname::text COLLATE "C" FROM pg_attribute
                  WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped UNION SELECT '_exact') names (name)
              GROUP BY lower(name) HAVING count(*) > 1
    UNION ALL (
        WITH RECURSIVE used (name, id) AS (
            SELECT attname::text, atttypid FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            UNION SELECT name, unnest((
                SELECT ARRAY[typbasetype, typelem]
                    || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
                    || ARRAY(SELECT rngsubtype FROM pg_range WHERE id IN (rngtypid, rngmultitypid))
                FROM pg_type WHERE oid = id)) FROM used)
        SELECT (SELECT CASE
            WHEN typname = 'lo' AND typbasetype = 'oid'::regtype THEN 'large object'
            WHEN id = 'oid'::regtype THEN
                CASE WHEN EXISTS (SELECT FROM pg_largeobject_metadata) THEN 'large object' ELSE 'oid' END
            WHEN typtype = 'd' AND (SELECT NOT bool_and(convalidated) FROM pg_constraint WHERE contypid = id)
                THEN 'unvalidated domain'
            WHEN typname IN ('box2d', 'box3d') AND typtype = 'b' THEN 'rounded text'
            WHEN typtype <> 'b' OR typnamespace <> 'pg_catalog'::regnamespace THEN 'typtype ' || typtype::text
            WHEN typname ~ '^(reg(?!config|dictionary)|aclitem)' THEN 'catalog reference'
            WHEN typname ~ '^(pg_(?!lsn|snapshot)|gtsvector)' THEN 'type without input'
            ELSE 'typtype b' END FROM pg_type WHERE oid = id), name, format_type(id, NULL) FROM used)"""

_ROLE = """
    SELECT 'hidden rows', quote_ident(current_user), '' WHERE row_security_active(c.oid)
    UNION ALL SELECT 'hidden operators', attname::text, opcnamespace::regnamespace::text
              FROM pg_attribute JOIN pg_opclass o
                ON opcintype IN (atttypid, (SELECT typbasetype FROM pg_type WHERE oid = atttypid))
              WHERE attrelid = c.oid AND attname = ANY (%(key)s::text[]) AND opcdefault
                AND opcmethod = (SELECT oid FROM pg_am WHERE amname = 'btree') AND NOT pg_opclass_is_visible(o.oid)
    UNION ALL SELECT 'missing privileges', quote_ident(current_user), string_agg(privilege, ', ')
              FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) privilege
              WHERE NOT has_table_privilege(c.oid, privilege) HAVING count(*) > 0
    UNION ALL SELECT 'other owner', quote_ident(current_user), c.relowner::regrole::text
              WHERE NOT %(is_installed)s AND NOT pg_has_role(c.relowner, 'USAGE')"""

# Tiering's own WAL archiver is no replica.
_LAG = """SELECT 'hidden lag', quote_ident(current_user), '' FROM pg_stat_replication
          WHERE state IS NULL AND application_name !~ '^tiering( |$)'"""

# pgoutput sends only what is published. Other plugins need no publication.
_SLOTS = """SELECT 'logical slot', slot_name::text, plugin::text FROM pg_replication_slots
            WHERE database = current_database() AND plugin <> 'pgoutput' ORDER BY 2"""
# From PostgreSQL 19 on, a logical slot raises the effective level by itself.
_HIDDEN_SLOTS = """SELECT 'hidden slots', quote_ident(current_user), ''
                   WHERE 'logical' IN (current_setting('wal_level'), current_setting('effective_wal_level', true))"""

_STAYING_BRANCHES = f"""{_DEPENDENCIES} UNION ALL {_SETTINGS} UNION ALL {_WRITES}
    UNION ALL SELECT * FROM ({_COLUMNS} UNION ALL {_ROLE}) of_root (kind, name, detail) WHERE c.oid = %(root)s"""
_PARTITION_BRANCHES = f"{_DEPENDENCIES} UNION ALL {_SETTINGS} UNION ALL {_OF_PARTITION} UNION ALL {_RETURN_PRIVILEGES}"


def is_installed(connection: Connection, dataset: Dataset) -> bool:
    """Return whether Tiering's own tables for a dataset have been created in the hot database."""
    statement = "SELECT FROM pg_tables WHERE (schemaname, tablename) = (%s, %s)"  # needs no privilege on the schema
    return bool(fetch(connection, statement, partitions.sealed_parent(dataset.name).split(".", 1)))


def find_table_obstacles(
    connection: Connection, dataset: Dataset, part: TablePart, kinds: Sequence[str] = ()
) -> list[Obstacle]:
    """List the problems that make it unsafe to move rows out of a dataset's PostgreSQL table, such as a DELETE trigger.

    Partitions that are moved as a whole are checked by `find_partition_obstacles` instead. With `kinds`, other kinds of
    problems are left out.
    """
    table = dataset.hot_table
    root_oid = fetch_value(connection, "SELECT to_regclass(%s)::oid", (regclass(table),))
    if root_oid is None:
        return []
    if partitions.has_unit_partitions(connection, dataset):
        default_query = "SELECT partdefid FROM pg_partitioned_table WHERE partrelid = %s"
        target_oid = fetch_value(connection, default_query, (root_oid,))
        oids = [root_oid, target_oid]
    else:
        target_oid = root_oid
        oids = list_tree(connection, table)
    is_by_rows = part is TablePart.ROWS
    has_companions = is_installed(connection, dataset)
    arguments = {
        "table": table,
        "root": root_oid,
        "target": target_oid,
        "parent": regclass(dataset.parent.table) if dataset.parent else None,
        "key": list(dataset.key),
        "is_by_rows": is_by_rows,
        "is_installed": has_companions,
        "is_hypertable": is_by_rows and len(oids) > 1 and owner_partitions.is_hypertable(connection, table),
        "inherited_count": len(dataset.inherited),
        "columns_max": COLUMNS_MAX,
        "trigger_prefix": TRIGGER_PREFIX,
    }
    items = _read_items(connection, _STAYING_BRANCHES, oids, part, arguments)
    if is_by_rows:
        items += [InventoryItem(table, regclass(table), *row) for row in _list_readers(connection, dataset, oids)]
    if arguments["is_hypertable"]:
        items += [*find_unsafe_refreshes(connection, dataset), *find_unsafe_retentions(connection, dataset)]
    if kinds:
        items = [item for item in items if item.kind in kinds]
    return evaluate_items(dataset, items, part, is_installed=has_companions)


def find_insert_triggers(connection: Connection, dataset: Dataset) -> list[Obstacle]:
    """List the unacknowledged INSERT triggers of an ordinary table that this role cannot disable."""
    return find_table_obstacles(connection, dataset, TablePart.ROWS, ("insert trigger",))


def find_partition_obstacles(connection: Connection, dataset: Dataset, partition: str = "") -> list[Obstacle]:
    """List the problems that make it unsafe to move a partition whole.

    Without `partition`, every partition except the default partition is checked.
    """
    statement = """SELECT inhparent, array_agg(inhrelid)
                   FROM pg_inherits JOIN pg_partitioned_table ON partrelid = inhparent
                   WHERE inhparent = to_regclass(%(table)s) AND inhrelid <> partdefid
                     AND (%(partition)s IS NULL OR inhrelid = to_regclass(%(partition)s)) GROUP BY 1"""
    names = {"table": regclass(dataset.hot_table), "partition": regclass(partition) if partition else None}
    items = []
    for root_oid, oids in fetch(connection, statement, names):
        items += _read_items(connection, _PARTITION_BRANCHES, oids, TablePart.PARTITION, {"root": root_oid})
    return evaluate_items(dataset, items, TablePart.PARTITION, is_installed=True)


def list_tree(connection: Connection, table: str) -> list[int]:
    """List the OIDs of a table and of its partitions or chunks."""
    return [oid for (oid,) in fetch(connection, f"{TREE} TABLE tree", {"table": regclass(table)})]


def list_publications(connection: Connection, oids: list[int]) -> list[tuple[str, bool, bool]]:
    """List (name, publishes inserts, publishes deletes) for each publication that includes any of the relations."""
    # pg_publication_tables would expand every publication to all of its partitions.
    listing = "SELECT prpubid FROM pg_publication_rel JOIN published ON prrelid = published.oid"
    if connection.server_version >= 150000:
        listing += " UNION SELECT pnpubid FROM pg_publication_namespace JOIN published ON pnnspid = relnamespace"
    # The relations that are listed for a publication FOR ALL TABLES are its exceptions, which are never partitions.
    statement = f"""
        WITH published AS MATERIALIZED (
            SELECT oid, relnamespace FROM pg_class WHERE relpersistence = 'p'
               AND oid = ANY (%(oids)s::oid[] || ARRAY(SELECT pg_partition_ancestors(unnest(%(oids)s::oid[]))::oid)))
        SELECT pubname, pubinsert, pubdelete FROM pg_publication p
        WHERE CASE WHEN NOT puballtables THEN p.oid IN ({listing})
                   ELSE EXISTS (SELECT FROM published t WHERE coalesce(pg_partition_root(t.oid)::oid, t.oid) NOT IN (
                                    SELECT prrelid FROM pg_publication_rel WHERE prpubid = p.oid)) END
        ORDER BY 1"""
    return fetch(connection, statement, {"oids": oids})


def may_have_subscribers(connection: Connection) -> bool:
    """Return whether the database has a `pgoutput` replication slot, or may have one that this role cannot see."""
    statement = "SELECT FROM pg_replication_slots WHERE database = current_database() AND plugin = 'pgoutput'"
    return bool(fetch(connection, statement if _can_read_slots(connection) else _HIDDEN_SLOTS))


def _can_read_slots(connection: Connection) -> bool:
    return bool(fetch_value(connection, "SELECT has_table_privilege('pg_replication_slots', 'SELECT')"))


def _list_readers(connection: Connection, dataset: Dataset, oids: list[int]) -> Iterator[tuple[str, str, str]]:
    """Yield (kind, name, detail) for the publications, slots and replicas that read these relations' changes.

    Readers of the whole database are listed only for a top-level dataset, and not again for its children.
    """
    for name, has_inserts, has_deletes in list_publications(connection, oids):
        if has_deletes:
            yield "published deletes", name, ""
        elif has_inserts:
            yield "published inserts", name, ""
    if not dataset.parent:
        yield from fetch(connection, _SLOTS if _can_read_slots(connection) else _HIDDEN_SLOTS)
        yield from fetch(connection, _LAG)


def _read_items(
    connection: Connection, branches: str, oids: list[int], part: TablePart, arguments: dict[str, object]
) -> list[InventoryItem]:
    # OFFSET 0 keeps the branches lookups for each relation. As joins, they might scan the catalogs.
    # Pushing the filter into each branch saves describing the silent items, but takes the planner 30 ms.
    fence = "OFFSET 0" if len(oids) <= _FEW_RELATIONS_MAX else ""
    statement = f"""
        SELECT (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace) || '.' || c.relname, kind, name, detail
        FROM pg_class c, LATERAL (
            SELECT * FROM ({branches} {fence}) items (kind, name, detail)
            WHERE kind <> ALL (%(silent)s) OFFSET 0) reported
        WHERE c.oid = ANY (%(oids)s::oid[]) ORDER BY c.oid <> %(root)s, 1, 2, 3"""
    rows = fetch(connection, statement, {**arguments, "oids": oids, "silent": list_silent_kinds(part)})
    return [InventoryItem(table, regclass(table), *fields) for table, *fields in rows]
