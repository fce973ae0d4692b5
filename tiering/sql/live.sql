-- The functions that the live views call (lifecycle/schema/live_view.py), in both databases. Each runs with its caller's
-- privileges and looks up nothing outside pg_catalog, so SELECT on a view is all that a reader needs.

CREATE OR REPLACE FUNCTION live.deny(message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege', MESSAGE = message, HINT = hint;
END $$;

-- Immutable, so that the planner calls it before it passes statistics of moved rows to the reader's operators.
CREATE OR REPLACE FUNCTION live.check_privilege(hot text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF has_table_privilege(hot, 'SELECT') THEN
        RETURN true;
    END IF;
    RAISE EXCEPTION 'permission denied for table %', hot::regclass
        USING ERRCODE = 'insufficient_privilege', HINT = 'Grant SELECT on that table.';
END $$;

-- The Python client knows this SQLSTATE (access/read/tables.py).
CREATE OR REPLACE FUNCTION live.refuse_outdated(message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'datatype_mismatch', MESSAGE = message, HINT = hint;
END $$;

CREATE OR REPLACE FUNCTION live.refuse_setting(name text, needed text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE EXCEPTION 'moved rows would have other values with % = %', name, pg_catalog.current_setting(name)
        USING ERRCODE = 'object_not_in_prerequisite_state', HINT = pg_catalog.format('SET %s = %L', name, needed);
END $$;

CREATE OR REPLACE FUNCTION live.warn(message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE WARNING USING MESSAGE = message, HINT = hint;
    RETURN true;
END $$;

-- The TABLESAMPLE percentage of a marker table. Volatile, or the planner would call it for partitions that the
-- executor prunes.
CREATE OR REPLACE FUNCTION live.refuse_omission(message text, hint text) RETURNS real
LANGUAGE plpgsql VOLATILE PARALLEL SAFE AS $$
BEGIN
    IF pg_catalog.current_setting('tiering.cold_rows', true) = 'omit' THEN
        RETURN 0;
    END IF;
    RAISE EXCEPTION USING ERRCODE = 'object_not_in_prerequisite_state', MESSAGE = message, HINT = hint;
END $$;

-- Return a digest of a table's row-level security; empty if it is disabled. A view passes the digest of the policies
-- that it contains, and the call fails if those are out of date and would matter to this query.
CREATE OR REPLACE FUNCTION live.check_policies(hot regclass, installed text) RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_limited  boolean := row_security_active(hot);
    binds_owner boolean;
    digest      text;
BEGIN
    IF NOT is_limited AND NOT (SELECT relrowsecurity FROM pg_class WHERE oid = hot) THEN
        RETURN '';
    END IF;
    SELECT relforcerowsecurity AND NOT (rolsuper OR rolbypassrls) INTO binds_owner
    FROM pg_class c JOIN pg_roles r ON r.oid = c.relowner WHERE c.oid = hot;
    SELECT encode(sha256(textsend(concat(binds_owner, string_agg(
               concat(polpermissive, polroles::regrole[], polqual), '' ORDER BY polname)))), 'hex') INTO digest
    FROM pg_policy WHERE polrelid = hot AND polcmd IN ('r', '*');
    IF installed <> digest AND (is_limited OR binds_owner) THEN
        RAISE EXCEPTION 'the row-level security of % has changed since its live view was created', hot
            USING ERRCODE = 'insufficient_privilege', HINT = 'Run `tiering install`.';
    ELSIF installed IS NOT NULL AND is_limited AND NOT current_setting('row_security')::boolean THEN
        RAISE EXCEPTION 'query would be affected by row-level security policy for table %', hot
            USING ERRCODE = 'insufficient_privilege', HINT = 'Set row_security to on, or use a role with BYPASSRLS.';
    END IF;
    RETURN digest;
END $$;

-- Return a digest of the order, types and collations of some columns. It has no OID or attnum, because a dump changes
-- them; but only a column that has replaced another can be beyond `attnum_max`. A varchar's length changes no value.
CREATE OR REPLACE FUNCTION live.digest_columns(hot regclass, names name[], attnum_max integer) RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE
SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN encode(sha256(textsend(ARRAY(
        SELECT concat_ws(' ', attname, format_type(atttypid, CASE WHEN atttypid <> 'varchar'::regtype THEN atttypmod END),
                         attcollation::regcollation)
        FROM pg_attribute WHERE attrelid = hot AND attnum BETWEEN 1 AND attnum_max AND attname = ANY (names)
        ORDER BY attnum)::text)), 'hex');
END $$;

-- In READ COMMITTED, a volatile function takes a new snapshot.
CREATE OR REPLACE FUNCTION live.take_snapshot() RETURNS text LANGUAGE plpgsql VOLATILE PARALLEL SAFE AS $$
BEGIN
    RETURN (SELECT pg_catalog.pg_current_snapshot());
END $$;

-- True if no transaction has ended since the query's snapshot, which spares most queries live.check_snapshot. A
-- replica's snapshots list no running transactions. Not volatile, or a WITH query over a view would not be inlined.
CREATE OR REPLACE FUNCTION live.is_snapshot_latest() RETURNS boolean STABLE PARALLEL SAFE
RETURN current_setting('transaction_isolation') = 'read committed' AND NOT pg_is_in_recovery()
       AND pg_current_snapshot()::text = live.take_snapshot();

-- Fail if a dataset's tables have changed since the query's snapshot: the planner uses the present partitions,
-- so the query would miss or repeat rows. Catalog tables are read in the snapshot, and catalog functions are not.
-- READ COMMITTED is no exception: COPY, cursors and stable functions take their snapshot before they wait for a lock.
CREATE OR REPLACE FUNCTION live.check_snapshot(hot regclass, dataset text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
    parents oid[] := hot::oid || ARRAY(
        SELECT oid FROM pg_class WHERE (relnamespace, relname) IN (
            (to_regnamespace('hot'), (dataset || '_sealed')::name), (to_regnamespace('warm'), dataset::name),
            (to_regnamespace('warm'), (dataset || '_packed')::name), (to_regnamespace('tiering_cold'), dataset::name),
            (to_regnamespace('hot'), (dataset || '_late')::name),
            (to_regnamespace('tiering'), ('marker_' || dataset)::name)));
    next_xid bigint := pg_snapshot_xmax(pg_current_snapshot())::text;
BEGIN
    IF EXISTS (
        -- Rewritten, dropped or detached. A chunk of a hypertable is no partition, but leaves its schema.
        SELECT FROM pg_class c
        WHERE oid = ANY (parents || ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = ANY (parents)))
          AND CASE WHEN xmax = 0 THEN false ELSE
              relfilenode <> pg_relation_filenode(oid)
              OR (pg_identify_object(tableoid, oid, 0)).schema IS DISTINCT FROM relnamespace::regnamespace::text
              OR relispartition AND NOT EXISTS (SELECT FROM pg_inherits, pg_partition_ancestors(c.oid)
                                                WHERE inhrelid = c.oid AND inhparent = relid) END
    ) OR EXISTS (
        -- Attached, with rows that the snapshot sees.
        SELECT FROM pg_depend
        WHERE refclassid = 'pg_namespace'::regclass AND classid = 'pg_class'::regclass
          AND refobjid IN (to_regnamespace('tier_trash'), to_regnamespace('tiering_stage'))
          AND CASE WHEN xmax = 0 THEN false ELSE
              pg_partition_root(objid) = ANY (parents)
              OR (pg_identify_object(classid, objid, 0)).identity ~ ('^warm[.]' || dataset || '_[0-9]') END
    ) OR EXISTS (
        -- Altered, which the digests of columns and policies cannot see. `next_xid` supplies the epoch.
        SELECT FROM (SELECT xmax FROM pg_attribute WHERE attrelid = hot
                     UNION ALL SELECT xmax FROM pg_policy WHERE polrelid = hot) entry
        WHERE CASE WHEN xmax = 0 THEN false ELSE
              pg_xact_status((next_xid + (xmax::text::bigint - next_xid)::bit(32)::integer)::text::xid8)
              = 'committed' END
    ) THEN
        RAISE EXCEPTION 'could not serialize access: rows of % have moved, or its table was altered', dataset
            USING ERRCODE = 'serialization_failure', HINT = 'Retry the transaction.';
    END IF;
    RETURN true;
END $$;

GRANT EXECUTE ON FUNCTION live.check_snapshot, live.deny, live.warn, live.refuse_omission, live.check_policies,
    live.check_privilege, live.refuse_outdated, live.digest_columns, live.take_snapshot, live.is_snapshot_latest,
    live.refuse_setting TO PUBLIC;
