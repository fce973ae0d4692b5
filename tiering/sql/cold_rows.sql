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

-- Their files in the reader's snapshot, as the lake service expects them.
CREATE OR REPLACE FUNCTION tiering_cold.list_files(of_dataset text) RETURNS text
LANGUAGE sql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT coalesce(string_agg(concat_ws(' ', floor(extract(epoch FROM begin_at)), ceil(extract(epoch FROM end_at)),
                                         location), E'\n'), '')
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
GRANT EXECUTE ON FUNCTION tiering_cold.list_files, tiering_cold.require_lake_known TO PUBLIC;

-- The slices to create, and without bounds those to drop. A slice has the units of one cold range that begin in one
-- month, because each slice that a query reads holds memory until the query ends. postgres_fdw holds a whole
-- fetch in memory, so a slice with long rows fetches about 64 MB of them instead of the server's 1,000 rows.
CREATE OR REPLACE FUNCTION tiering_cold.slice_changes(of_dataset text)
RETURNS TABLE (name text, begins timestamptz, ends timestamptz, fetch_rows bigint) LANGUAGE sql STABLE AS $$
    WITH wide AS MATERIALIZED (
        SELECT begin_at, max((details ->> 'row_bytes_max')::bigint) AS row_bytes FROM tiering.move
        WHERE dataset = of_dataset AND state IN ('COMMITTED', 'RECLAIMED')
          AND (details ->> 'row_bytes_max')::bigint > 64000
        GROUP BY begin_at
    ), slice AS (
        SELECT min(begin_at) AS begins, max(end_at) AS ends, 1 + 64000000 / max(row_bytes) AS fetch_rows
        FROM tiering_cold.lake_units(of_dataset) LEFT JOIN wide USING (begin_at)
        GROUP BY date_trunc('month', begin_at, 'UTC'),
                 width_bucket(begin_at, ARRAY(SELECT begins FROM tiering.cold_ranges(of_dataset) ORDER BY 1))
    )
    SELECT name, begins, ends, fetch_rows
    FROM (SELECT *, of_dataset || to_char(begins AT TIME ZONE 'UTC', ' YYYY-MM ')
                    || left(encode(sha256(timestamptz_send(begins) || timestamptz_send(ends)
                                          || coalesce(int8send(fetch_rows), '')), 'hex'), 12) AS name
          FROM slice) wanted
    FULL JOIN (SELECT relname::text AS name FROM pg_inherits JOIN pg_class ON oid = inhrelid
               WHERE inhparent = to_regclass(format('tiering_cold.%I', of_dataset)) AND relkind = 'f') present
        USING (name)
    WHERE wanted.name IS NULL OR present.name IS NULL
$$;

-- Apply those changes, if the dataset has a cold table. Its marker table says how its times are written.
CREATE OR REPLACE FUNCTION tiering_cold.update_slices(of_dataset text) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '2s' SET timezone = 'UTC' AS $$
DECLARE
    parent regclass := to_regclass(format('tiering_cold.%I', of_dataset));
    scale  integer  := obj_description(to_regclass(format('tiering.%I', 'marker_' || of_dataset)), 'pg_class');
    change record;
    weight numeric;
BEGIN
    IF parent IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('tiering.marker.' || of_dataset, 0));
    FOR change IN SELECT * FROM tiering_cold.slice_changes(of_dataset) ORDER BY begins NULLS FIRST LOOP
        IF change.begins IS NULL THEN
            EXECUTE format('DROP FOREIGN TABLE tiering_cold.%I', change.name);
        ELSE
            EXECUTE format('CREATE FOREIGN TABLE tiering_cold.%I PARTITION OF %s FOR VALUES FROM (%L) TO (%L)
                                SERVER tiering_lake OPTIONS (schema_name %L, table_name %L%s)',
                           change.name, parent, tiering.marker_bound(change.begins, scale),
                           tiering.marker_bound(change.ends, scale), of_dataset,
                           floor(extract(epoch FROM change.begins)) || '_' || ceil(extract(epoch FROM change.ends)),
                           ', fetch_size ' || quote_literal(change.fetch_rows));
        END IF;
    END LOOP;
    IF FOUND THEN
        -- A slice has no statistics. The planner expects about 200 rows of it, or one if it has a hint column.
        SELECT coalesce(sum(row_count) / count(DISTINCT date_trunc('month', begin_at)), 0) INTO weight
        FROM tiering_cold.lake_units(of_dataset);
        IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = parent AND attname LIKE 'hf%') THEN
            weight := weight / 200;
        END IF;
        EXECUTE format('ALTER FUNCTION tiering_cold.%I() ROWS %s', of_dataset || ' weight', floor(weight) + 1);
    END IF;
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
