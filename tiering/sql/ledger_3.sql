-- Version 3 of the ledger: what it needs to give the same answer from every tier.

-- Columns ----------------------------------------------------------------------------------------------------

-- The text of the value that rows older than the column have: its default when it was added. Null: they have NULL.
ALTER TABLE tiering.lake_column ADD COLUMN IF NOT EXISTS initial_default text;
-- If set, rows before this time had moved when the column was added, and their values cannot be known.
ALTER TABLE tiering.lake_column ADD COLUMN IF NOT EXISTS unknown_until timestamptz;
-- False until the two have been determined (lifecycle/defaults.py).
ALTER TABLE tiering.lake_column ADD COLUMN IF NOT EXISTS is_examined boolean NOT NULL DEFAULT false;

-- Documents --------------------------------------------------------------------------------------------------

-- The units that moved with documents whose time is a number or text (lifecycle/documents/times.py).
CREATE TABLE IF NOT EXISTS tiering.time_format (
    dataset  text        NOT NULL,
    begin_at timestamptz NOT NULL,
    format   text        NOT NULL,
    zone     text        NOT NULL,                  -- empty unless the unit has text without a zone
    PRIMARY KEY (dataset, begin_at, format, zone)
);

-- Readers ----------------------------------------------------------------------------------------------------

-- Every role that reads the datasets checks whether an undo ran meanwhile. Who did what, and why, stays private.
DO $$ BEGIN
    IF NOT has_column_privilege('public', 'tiering.audit', 'action', 'SELECT') THEN
        GRANT SELECT (audit_id, action, dataset) ON tiering.audit TO PUBLIC;
    END IF;
END $$;

-- Cold ranges ------------------------------------------------------------------------------------------------

-- The time ranges whose rows are only in the lake. Consecutive cold units form one range. So that the number of ranges
-- stays small, only the 32 longest periods without any rows separate them; a readable unit always does.
CREATE OR REPLACE FUNCTION tiering.cold_ranges(of_dataset text) RETURNS TABLE (begins timestamptz, ends timestamptz)
LANGUAGE sql STABLE AS $$
    WITH unit AS (
        SELECT begin_at, u.end_at, tier = 'cold' AND r.location IS NULL AS is_cold
        FROM tiering.unit u LEFT JOIN tiering.rehydrated r USING (dataset, begin_at, generation)
        WHERE dataset = of_dataset AND tier <> 'expired' AND u.row_count > 0
    ), neighbor AS (
        SELECT *, CASE WHEN lag(is_cold) OVER w THEN begin_at - lag(end_at) OVER w END AS gap
        FROM unit WINDOW w AS (ORDER BY begin_at)
    ), cold AS (
        SELECT begin_at, end_at, gap IS NULL OR (gap > interval '0'
               AND row_number() OVER (ORDER BY gap DESC NULLS LAST, begin_at DESC) <= 32) AS is_first
        FROM neighbor WHERE is_cold
    )
    SELECT min(begin_at), max(end_at)
    FROM (SELECT *, count(*) FILTER (WHERE is_first) OVER (ORDER BY begin_at) AS number FROM cold) numbered
    GROUP BY number
$$;

-- Give a dataset's marker table, if it has one, exactly one empty partition for each cold range (decision 42).
CREATE OR REPLACE FUNCTION tiering.mark_cold_ranges(of_dataset text) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    marker regclass := to_regclass(format('tiering.%I', 'marker_' || of_dataset));
    owner  regrole  := (SELECT relowner FROM pg_class WHERE oid = marker);
    change record;
BEGIN
    IF marker IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('tiering.marker.' || of_dataset, 0));
    FOR change IN
        SELECT name, begins, ends
        FROM (SELECT *, 'marker_' || left(encode(sha256(textsend(of_dataset) || timestamptz_send(begins)
                                                        || timestamptz_send(ends)), 'hex'), 16) AS name
              FROM tiering.cold_ranges(of_dataset)) wanted
        FULL JOIN (SELECT relname::text AS name FROM pg_inherits JOIN pg_class ON oid = inhrelid
                   WHERE inhparent = marker) present USING (name)
        WHERE wanted.name IS NULL OR present.name IS NULL ORDER BY begins NULLS FIRST
    LOOP
        IF change.begins IS NULL THEN
            EXECUTE format('DROP TABLE tiering.%I', change.name);
        ELSE
            -- Two leaves, because a plan with only one left to scan is not pruned by now() or parameters.
            EXECUTE format('CREATE TABLE tiering.%1$s PARTITION OF %2$s FOR VALUES FROM (%3$L) TO (%4$L)
                                PARTITION BY LIST (half);
                            CREATE TABLE tiering.%1$s_0 PARTITION OF tiering.%1$s FOR VALUES IN (0);
                            CREATE TABLE tiering.%1$s_1 PARTITION OF tiering.%1$s FOR VALUES IN (1);
                            ALTER TABLE tiering.%1$s OWNER TO %5$s;
                            ALTER TABLE tiering.%1$s_0 OWNER TO %5$s;
                            ALTER TABLE tiering.%1$s_1 OWNER TO %5$s',
                           change.name, marker, to_json(change.begins) #>> '{}', to_json(change.ends) #>> '{}', owner);
        END IF;
    END LOOP;
END $$;

-- Deferred, so that the marker table is locked after the warm tables, as the readers of a live view lock them.
CREATE OR REPLACE FUNCTION tiering.follow_cold_ranges() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    of_dataset text := coalesce(NEW.dataset, OLD.dataset);
    done       text := of_dataset || statement_timestamp();
BEGIN
    IF current_setting('tiering.marked', true) IS DISTINCT FROM done THEN  -- once for a commit of many units
        PERFORM tiering.mark_cold_ranges(of_dataset), set_config('tiering.marked', done, true);
    END IF;
    RETURN NULL;
END $$;
DO $$
DECLARE
    ledger_table regclass;
BEGIN
    FOREACH ledger_table IN ARRAY ARRAY['tiering.unit', 'tiering.rehydrated'] LOOP
        IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = 'cold_ranges_are_marked' AND tgrelid = ledger_table) THEN
            EXECUTE format('CREATE CONSTRAINT TRIGGER cold_ranges_are_marked AFTER INSERT OR UPDATE OR DELETE ON %s
                            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION tiering.follow_cold_ranges()',
                           ledger_table);
        END IF;
    END LOOP;
END $$;

-- Validation results -----------------------------------------------------------------------------------------

-- The result of each unit's last checkpoint per transition, as Great Expectations writes it, without any value from the
-- rows (lifecycle/results.py). The type json keeps the order of keys and accepts any text.
CREATE TABLE IF NOT EXISTS tiering.validation_result (
    dataset      text        NOT NULL,
    begin_at     timestamptz NOT NULL,
    transition   text        NOT NULL,
    unit         text        NOT NULL,              -- its name, as commands and links have it
    move_id      bigint      NOT NULL,
    suite        text        NOT NULL,
    expectations integer     NOT NULL,
    failures     integer     NOT NULL,
    success      boolean     NOT NULL,
    checked_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    result       json        NOT NULL,
    PRIMARY KEY (dataset, begin_at, transition)
);
-- What a result quotes from the rows. It is apart so that it can be erased, and granted, on its own.
CREATE TABLE IF NOT EXISTS tiering.validation_sample (
    dataset    text        NOT NULL,
    begin_at   timestamptz NOT NULL,
    transition text        NOT NULL,
    checked_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    samples    json        NOT NULL,
    PRIMARY KEY (dataset, begin_at, transition),
    FOREIGN KEY (dataset, begin_at, transition) REFERENCES tiering.validation_result ON DELETE CASCADE
);
