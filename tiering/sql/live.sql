-- The functions that the live views call (lifecycle/schema/live_view.py), in both databases. Each runs with its caller's
-- privileges and names nothing outside pg_catalog, so SELECT on a view is all that a reader needs.

CREATE OR REPLACE FUNCTION live.deny(message text, hint text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege', MESSAGE = message, HINT = hint;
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

-- Fail if a dataset's tables have changed since the transaction's snapshot: the planner uses the present partitions,
-- so the query would miss or repeat rows. Catalog tables are read in the snapshot, and catalog functions are not.
CREATE OR REPLACE FUNCTION live.check_snapshot(hot regclass, dataset text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
    parents oid[] := hot::oid || ARRAY(
        SELECT oid FROM pg_class WHERE (relnamespace, relname) IN (
            (to_regnamespace('hot'), (dataset || '_sealed')::name), (to_regnamespace('warm'), dataset::name),
            (to_regnamespace('warm'), (dataset || '_packed')::name), (to_regnamespace('tiering_cold'), dataset::name)));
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
              OR (pg_identify_object(classid, objid, 0)).identity ~ ('^warm\.' || dataset || '_[0-9]') END
    ) THEN
        RAISE EXCEPTION 'could not serialize access: rows of % have moved since this transaction began', dataset
            USING ERRCODE = 'serialization_failure', HINT = 'Retry the transaction.';
    END IF;
    RETURN true;
END $$;

GRANT EXECUTE ON FUNCTION live.check_snapshot, live.deny, live.warn, live.refuse_omission, live.check_policies TO PUBLIC;
