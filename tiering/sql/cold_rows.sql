-- What `cold_rows: read` adds to the ledger's database (stores/postgres/slices.py). Other installations do not have it.
-- Readers get no USAGE on the schema. Every statement is idempotent.
CREATE SCHEMA IF NOT EXISTS tiering_cold;

-- The units whose rows are only in the lake.
CREATE OR REPLACE FUNCTION tiering_cold.lake_units(of_dataset text)
RETURNS TABLE (begin_at timestamptz, end_at timestamptz, location text, row_count bigint) LANGUAGE sql STABLE AS $$
    SELECT begin_at, u.end_at, u.location, u.row_count
    FROM tiering.unit u LEFT JOIN tiering.rehydrated r USING (dataset, begin_at, generation)
    WHERE dataset = of_dataset AND tier = 'cold' AND r.location IS NULL AND u.row_count > 0
$$;

-- Their files in the reader's snapshot, as the lake service expects them. It refuses to read a file that is listed as
-- `unfinished` (lake_service/checks.py).
CREATE OR REPLACE FUNCTION tiering_cold.list_files(of_dataset text, of_root text) RETURNS text
LANGUAGE sql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    WITH unfinished AS MATERIALIZED (SELECT * FROM tiering.unfinished_ranges(of_root))
    SELECT coalesce(string_agg(concat_ws(
               ' ', floor(date_part('epoch', begin_at))::bigint, ceil(date_part('epoch', end_at))::bigint,
               coalesce((SELECT 'unfinished' FROM unfinished WHERE begins < end_at AND ends > begin_at LIMIT 1), location)
           ), E'\n'), '')
    FROM tiering_cold.lake_units(of_dataset)
$$;

-- Fail while a new ledger has yet to take back the lake's units (NEW_LEDGER in lifecycle/plan/marks.py). It has no
-- slices, so the lake service could not refuse the query.
CREATE OR REPLACE FUNCTION tiering_cold.require_lake_known() RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('tiering.cold_rows', true) IS DISTINCT FROM 'omit' AND EXISTS (
        SELECT FROM tiering.divergence
        WHERE token = 'new' AND since = (SELECT coalesce(max(number), 0) FROM tiering.mark WHERE is_settlement)
    ) THEN
        RAISE EXCEPTION 'the ledger is new, and knows none of the cold rows'
            USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'Run `tiering reconcile`.';
    END IF;
    RETURN true;
END $$;

-- The reader's role, and a value that tells one use of a view from all others. Not volatile, or a WITH query over a
-- view would not be inlined.
CREATE OR REPLACE FUNCTION tiering_cold.new_scan_id() RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN current_user || ' ' || gen_random_uuid();
END $$;
GRANT EXECUTE ON FUNCTION tiering_cold.list_files(text, text), tiering_cold.require_lake_known,
    tiering_cold.new_scan_id TO PUBLIC;

-- A condition that the integer and UUID keys of all cold rows in a range meet (stores/ledger/key_ranges.py). Every role
-- can read a constraint, so the bounds are rounded outward, and a single number gets none. Nor does a table with
-- row-level security, which its token table mirrors: the bounds would describe other tenants' rows.
CREATE OR REPLACE FUNCTION tiering_cold.key_condition(of_dataset text, begins timestamptz, ends timestamptz) RETURNS text
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF (SELECT relrowsecurity FROM pg_class WHERE oid = to_regclass(format('tiering_cold.%I', of_dataset || ' token'))) THEN
        RETURN NULL;
    END IF;
    RETURN (
        WITH unit AS (
            SELECT fingerprint -> 'key_ranges' AS ranges FROM tiering.unit
            WHERE dataset = of_dataset AND begin_at >= begins AND begin_at < ends AND tier = 'cold' AND row_count > 0
        ), field AS (
            SELECT 'f' || key AS name,
                   min((value ->> 0) COLLATE "C") AS first_text, max((value ->> 1) COLLATE "C") AS last_text,
                   min((value -> 0)::numeric) FILTER (WHERE jsonb_typeof(value -> 0) = 'number') AS low,
                   max((value -> 1)::numeric) FILTER (WHERE jsonb_typeof(value -> 1) = 'number') AS high
            FROM unit, jsonb_each(ranges) GROUP BY key HAVING count(*) = (SELECT count(*) FROM unit)
        )
        SELECT string_agg(CASE
            WHEN atttypid = 'uuid'::regtype THEN
                format('%I BETWEEN %L AND %L', name,
                       rpad(left(first_text, 8), 32, '0'), rpad(left(last_text, 8), 32, 'f'))
            WHEN atttypid = ANY ('{int2, int4, int8}'::regtype[]) AND low < high THEN
                format('%I BETWEEN %s AND %s', name,
                       low - (low % step + step) % step, high + step - 1 - (high % step + step) % step)
            END, ' AND ' ORDER BY name)
        FROM field
        JOIN pg_attribute ON attrelid = to_regclass(format('tiering_cold.%I', of_dataset || ' probe')) AND attname = name,
        LATERAL (SELECT rpad('1', greatest(length((high - low)::text) - 1, 1), '0')::numeric AS step) rounding
    );
END $$;

-- The foreign partitions to create, and without bounds those to drop. There is a probe for each cold range. A slice has
-- the units of one cold range that begin in one month, because each slice that a query reads holds memory until the
-- query ends. postgres_fdw holds a whole fetch in memory, so a slice with long rows fetches about 64 MB of them instead
-- of the server's 1,000 rows. A partition is replaced and never altered, so that live.check_snapshot notices the change.
DROP FUNCTION IF EXISTS tiering_cold.slice_changes;
CREATE OR REPLACE FUNCTION tiering_cold.partition_changes(of_dataset text)
RETURNS TABLE (parent text, name text, begins timestamptz, ends timestamptz, fetch_rows bigint, key_condition text)
LANGUAGE sql STABLE AS $$
    WITH wide AS MATERIALIZED (
        SELECT begin_at, max((details ->> 'row_bytes_max')::bigint) AS row_bytes FROM tiering.move
        WHERE dataset = of_dataset AND state IN ('COMMITTED', 'RECLAIMED')
          AND (details ->> 'row_bytes_max')::bigint > 64000
        GROUP BY begin_at
    ), slice AS (
        SELECT width_bucket(begin_at, ARRAY(SELECT begins FROM tiering.cold_ranges(of_dataset) ORDER BY 1)) AS cold_range,
               min(begin_at) AS begins, max(end_at) AS ends, 1 + 64000000 / max(row_bytes) AS fetch_rows,
               coalesce(tiering_cold.key_condition(of_dataset, min(begin_at), max(end_at)), 'true') AS key_condition
        FROM tiering_cold.lake_units(of_dataset) LEFT JOIN wide USING (begin_at)
        GROUP BY 1, date_trunc('month', begin_at, 'UTC')
    ), wanted AS (
        SELECT of_dataset AS parent, to_char(begins AT TIME ZONE 'UTC', ' YYYY-MM ') AS label, begins, ends, fetch_rows,
               key_condition
        FROM slice
        UNION ALL
        SELECT of_dataset || ' probe', ' ', min(begins), max(ends), NULL,
               string_agg(key_condition, ' OR ' ORDER BY begins)
        FROM slice GROUP BY cold_range
    ), present AS (
        SELECT parent, relname::text AS name FROM unnest(ARRAY[of_dataset, of_dataset || ' probe']) parent
        JOIN pg_inherits ON inhparent = to_regclass(format('tiering_cold.%I', parent))
        JOIN pg_class ON oid = inhrelid AND relkind = 'f'
    )
    SELECT parent, name, begins, ends, fetch_rows, key_condition
    FROM (SELECT *, parent || label || left(encode(sha256(timestamptz_send(begins) || timestamptz_send(ends)
                                            || textsend(concat(fetch_rows, key_condition))), 'hex'), 12) AS name
          FROM wanted WHERE to_regclass(format('tiering_cold.%I', parent)) IS NOT NULL) named
    FULL JOIN present USING (parent, name)
    WHERE named.name IS NULL OR present.name IS NULL
$$;

-- A time as a bound of the cold table. A dataset whose time is in its key has a function of its own for that.
CREATE OR REPLACE FUNCTION tiering_cold.slice_bound(of_dataset text, at timestamptz, scale integer) RETURNS text
LANGUAGE plpgsql STABLE AS $$
DECLARE
    encoder regproc := to_regproc(format('tiering_cold.%I', of_dataset || ' bound'));
    bound   text;
BEGIN
    IF encoder IS NULL THEN
        RETURN tiering.marker_bound(at, scale);
    END IF;
    EXECUTE format('SELECT %s($1)', encoder) INTO bound USING at;
    RETURN bound;
END $$;

-- Give the planner each slice's row count and time range. Before PostgreSQL 18 it can only be given the mean count.
CREATE OR REPLACE FUNCTION tiering_cold.update_estimates(of_dataset text, scale integer) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    parent regclass := format('tiering_cold.%I', of_dataset);
    weight regproc  := to_regproc(format('tiering_cold.%I', of_dataset || ' weight'));
    mean   real;
BEGIN
    IF weight IS NOT NULL THEN
        SELECT coalesce(ceil(sum(row_count) / count(DISTINCT date_trunc('month', begin_at))), 1) INTO mean
        FROM tiering_cold.lake_units(of_dataset);
        IF mean <> (SELECT prorows FROM pg_proc WHERE oid = weight) THEN
            EXECUTE format('ALTER FUNCTION %s() ROWS %s', weight, mean);
        END IF;
    ELSIF current_setting('server_version_num')::integer >= 180000 THEN
        PERFORM pg_restore_relation_stats('schemaname', 'tiering_cold', 'relname', relname::text, 'reltuples', row_count),
                pg_restore_attribute_stats(
                    'schemaname', 'tiering_cold', 'relname', relname::text, 'attnum', partattrs[0], 'inherited', false,
                    'histogram_bounds', ARRAY[tiering_cold.slice_bound(of_dataset, begins, scale),
                                              tiering_cold.slice_bound(of_dataset, ends, scale)]::text)
        FROM pg_partitioned_table JOIN pg_inherits ON inhparent = partrelid JOIN pg_class ON oid = inhrelid
        JOIN pg_foreign_table ON ftrelid = oid,
        regexp_match(ftoptions::text, 'table_name=(-?[0-9]+)_(-?[0-9]+)') seconds,
        to_timestamp(seconds[1]::float8) begins, to_timestamp(seconds[2]::float8) ends,
        LATERAL (SELECT coalesce(sum(row_count), 0)::real AS row_count FROM tiering_cold.lake_units(of_dataset)
                 WHERE partrelid = parent AND begin_at >= begins AND begin_at < ends) counted
        WHERE partrelid IN (parent, to_regclass(format('tiering_cold.%I', of_dataset || ' probe')))
          AND reltuples <> row_count;
    END IF;
END $$;

-- Apply those changes, if the dataset has a cold table. Its marker table says how its times are written.
CREATE OR REPLACE FUNCTION tiering_cold.update_slices(of_dataset text) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '2s' SET timezone = 'UTC' SET jit = off AS $$
DECLARE
    scale  integer := obj_description(to_regclass(format('tiering.%I', 'marker_' || of_dataset)), 'pg_class');
    change record;
BEGIN
    IF to_regclass(format('tiering_cold.%I', of_dataset)) IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('tiering.marker.' || of_dataset, 0));
    -- The probes first, as readers lock them.
    FOR change IN
        SELECT * FROM tiering_cold.partition_changes(of_dataset) ORDER BY parent = of_dataset, begins NULLS FIRST
    LOOP
        IF change.begins IS NULL THEN
            EXECUTE format('DROP FOREIGN TABLE tiering_cold.%I', change.name);
            CONTINUE;
        END IF;
        -- An asynchronous scan of a slice could overtake its probe, and get the hints of the previous rescan.
        EXECUTE format('CREATE FOREIGN TABLE tiering_cold.%I PARTITION OF tiering_cold.%I (CHECK (%s))
                            FOR VALUES FROM (%L) TO (%L)
                            SERVER tiering_lake OPTIONS (async_capable ''false'', schema_name %L, table_name %L%s)',
                       change.name, change.parent, change.key_condition,
                       tiering_cold.slice_bound(of_dataset, change.begins, scale),
                       tiering_cold.slice_bound(of_dataset, change.ends, scale), change.parent,
                       floor(extract(epoch FROM change.begins)) || '_' || ceil(extract(epoch FROM change.ends)),
                       ', fetch_size ' || quote_literal(change.fetch_rows));
        -- ANALYZE gets no rows. If it wants no large sample, it takes the row count from the service instead.
        EXECUTE (SELECT format('ALTER FOREIGN TABLE tiering_cold.%I %s', change.name,
                               string_agg(format('ALTER %I SET STATISTICS 0', attname), ', '))
                 FROM pg_attribute WHERE attrelid = format('tiering_cold.%I', change.name)::regclass AND attnum > 0);
    END LOOP;
    PERFORM tiering_cold.update_estimates(of_dataset, scale);
END $$;

-- Deferred, like tiering.follow_cold_ranges. With its owner's rights, so that every slice has the same owner.
CREATE OR REPLACE FUNCTION tiering_cold.follow_ledger() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    of_dataset text := coalesce(NEW.dataset, OLD.dataset);
    done       text := of_dataset || statement_timestamp();
BEGIN
    IF current_setting('tiering.sliced', true) IS DISTINCT FROM done THEN  -- once for a commit of many units
        PERFORM tiering_cold.update_slices(of_dataset), set_config('tiering.sliced', done, true);
    END IF;
    RETURN NULL;
END $$;
DO $$
DECLARE
    ledger_table regclass;
BEGIN
    FOREACH ledger_table IN ARRAY ARRAY['tiering.rehydrated', 'tiering.unit'] LOOP
        IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = 'cold_ranges_have_slices' AND tgrelid = ledger_table) THEN
            EXECUTE format('CREATE CONSTRAINT TRIGGER cold_ranges_have_slices AFTER INSERT OR UPDATE OR DELETE ON %s
                            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION tiering_cold.follow_ledger()',
                           ledger_table);
        END IF;
    END LOOP;
END $$;
