-- The functions that the live views call (lifecycle/schema/live_view.py), in both databases. Each either reads only
-- pg_catalog or runs with its owner's privileges, so SELECT on a view is all that a reader needs.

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

CREATE OR REPLACE FUNCTION live.refuse_stale(message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'object_not_in_prerequisite_state', MESSAGE = message, HINT = hint;
END $$;

-- Identify the migration or update that a table's moved rows have not followed in the reader's snapshot. NULL if there
-- is none. Only for the ledger's database, like the next two functions (lifecycle/schema/live_staleness.py).
CREATE OR REPLACE FUNCTION live.digest_changes(of_dataset text) RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN (SELECT encode(sha256(textsend(concat(
                state -> 'changes', state -> 'open_update', state -> 'conversion',
                -- Moves go on during an update, whose range does not depend on them.
                CASE WHEN state -> 'changes' <> '[]' OR state #> '{conversion,is_finished}' = 'false'
                     THEN state -> 'horizon' END))), 'hex')
            FROM tiering.table_evidence
            WHERE dataset = of_dataset AND (state -> 'changes' <> '[]' OR state -> 'open_update' <> 'null'
                                            OR state #> '{conversion,is_finished}' = 'false'));
END $$;

-- Fail after a migration, or during an update, that the view does not know of. It cannot wait for a query to meet a
-- moved row, because a filter on old values could skip them all. `known` is the digest from the view's creation.
-- The view of a child table passes its parent, and the columns that it copies. `hot` is NULL in another database.
CREATE OR REPLACE FUNCTION live.check_migrations(of_dataset text, hot regclass, known text, of_columns text[])
RETURNS boolean LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    state     jsonb := (SELECT e.state FROM tiering.table_evidence e WHERE dataset = of_dataset);
    table_oid text  := split_part(state #>> '{facts,identity}', '.', 2);
    begun     jsonb := state -> 'open_update';
    cause     text;
BEGIN
    IF state -> 'changes' <> '[]' THEN
        IF live.digest_changes(of_dataset) <> known AND EXISTS (
            SELECT FROM jsonb_array_elements(state -> 'changes') change
            WHERE of_columns IS NULL
               OR state #>> ARRAY['facts', 'columns', change ->> 'field_id', 'name'] = ANY(of_columns)
        ) THEN
            cause := format('the moved rows of %s have not followed a migration', of_dataset);
        END IF;
    ELSIF jsonb_typeof(begun) = 'object' AND of_columns IS NULL THEN
        -- An update, or its undo, replaces the view before it changes its first time range.
        IF live.digest_changes(of_dataset) <> known AND EXISTS (
            SELECT FROM tiering.move
            WHERE dataset = of_dataset AND details -> 'delete' = begun -> 'number'
              AND (begun ->> 'digest' <> '' OR details -> 'given_back' = 'true')
        ) THEN
            RETURN live.refuse_stale(
                format('update %s of %s has changed only some rows', begun ->> 'number', of_dataset),
                'Retry the transaction. If that fails, `tiering status` says how to finish the update.');
        END IF;
    END IF;
    IF table_oid <> hot::oid::text THEN
        -- A restore from a dump gives Tiering's own tables new OIDs too.
        IF split_part(state #>> '{facts,sealed_identity}', '.', 2)
           = to_regclass(format('hot.%I', of_dataset || '_sealed'))::oid::text THEN
            cause := format('%s was replaced, and the moved rows may belong to the former table', hot);
        END IF;
    ELSIF (state #>> '{facts,file_number}')::bigint <> (
        SELECT max(relfilenode::bigint) FROM pg_class
        WHERE oid IN (hot, (SELECT partdefid FROM pg_partitioned_table WHERE partrelid = hot))
    ) THEN
        -- ALTER COLUMN with USING can change the values and keep the type. VACUUM FULL alters no column.
        IF EXISTS (SELECT FROM jsonb_each(state #> '{facts,columns}')
                   JOIN pg_attribute ON (attrelid, attname) = (hot, (value ->> 'name')::name)
                   WHERE value ->> 'version' <> concat(attnum, '/', pg_attribute.xmin)
                     AND (of_columns IS NULL OR attname = ANY(of_columns))) THEN
            cause := format('%s was altered and rewritten, so the moved rows may have its former values', hot);
        END IF;
    END IF;
    IF cause IS NULL THEN
        RETURN true;
    END IF;
    RETURN live.refuse_outdated(
        cause, format('Run `tiering install`, and `tiering convert %s` if it asks for that.', of_dataset));
END $$;

-- Fail if moved rows refer to a deleted row by other fields than the lists in `known`, by which a view leaves such rows
-- out (lifecycle/schema/live_cascades.py). The policy or the foreign key may have changed since the delete.
CREATE OR REPLACE FUNCTION live.check_cascades(of_root text, known jsonb, message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF EXISTS (SELECT FROM tiering.table_evidence WHERE dataset ^@ (of_root || '/cascade ')
                  AND state -> 'fields' NOT IN (SELECT jsonb_array_elements(known))) THEN
        RETURN live.refuse_stale(message, hint);
    END IF;
    RETURN true;
END $$;

-- List the time ranges whose rows must not be read, or return NULL if there are none. `guarded` is the digest of the
-- changes for which the view refuses single columns instead. It is NULL for hot rows, which no migration leaves behind.
CREATE OR REPLACE FUNCTION live.list_stale_ranges(of_dataset text, of_root text, guarded text)
RETURNS jsonb LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN (SELECT jsonb_agg(jsonb_build_array(date_part('epoch', begins), date_part('epoch', ends), message, hint))
            FROM (SELECT * FROM tiering.unfinished_ranges(of_root)
                  UNION ALL
                  SELECT '-infinity', 'infinity',
                         format('the moved rows of %s have not followed a migration or an update', of_dataset),
                         format('If an update is running, wait for it. Otherwise `tiering doctor` names the remedy, '
                                'such as `tiering convert %s`.', of_dataset)
                  WHERE live.digest_changes(of_dataset) <> guarded) ranges);
END $$;

-- Fail if a row's time is in one of those ranges. Not volatile, or a WITH query over a view would not be inlined.
CREATE OR REPLACE FUNCTION live.check_row(stale_ranges jsonb, micros float8) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE COST 0.01 SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stale jsonb;
BEGIN
    FOR position IN 0 .. jsonb_array_length(stale_ranges) - 1 LOOP
        stale := stale_ranges -> position;
        IF micros >= (stale ->> 0)::float8 * 1e6 AND micros < (stale ->> 1)::float8 * 1e6 THEN
            RAISE EXCEPTION USING ERRCODE = 'object_not_in_prerequisite_state', MESSAGE = stale ->> 2, HINT = stale ->> 3;
        END IF;
    END LOOP;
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

-- Fail if a view's table was dropped, or lacks a column of that name and type. Immutable, so that the planner calls
-- it before it inlines the function that reads the table, which would fail without naming a remedy.
CREATE OR REPLACE FUNCTION live.check_table(of_dataset text, hot text, names name[], type_names name[])
RETURNS boolean LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF to_regclass(hot) IS NULL THEN
        RAISE EXCEPTION 'the table % of % does not exist', hot, of_dataset
            USING ERRCODE = 'undefined_table', HINT = 'Run `tiering doctor`, which says how to go on.';
    END IF;
    IF cardinality(names) = (SELECT count(*) FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                             WHERE attrelid = to_regclass(hot) AND typname = type_names[array_position(names, attname)])
    THEN
        RETURN true;
    END IF;
    RETURN live.refuse_outdated(
        format('the columns of %s have changed since its views were created', hot),
        format('Run `tiering install`, and `tiering convert %s` if it asks for that.', of_dataset));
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

GRANT EXECUTE ON FUNCTION live.check_snapshot, live.deny, live.refuse_stale, live.refuse_omission, live.check_policies,
    live.check_privilege, live.refuse_outdated, live.digest_columns, live.take_snapshot, live.is_snapshot_latest,
    live.refuse_setting, live.digest_changes, live.check_migrations, live.list_stale_ranges, live.check_row,
    live.check_table TO PUBLIC;
