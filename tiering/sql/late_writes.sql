-- The trigger that gives a write to a row that has left the hot tier the result it would have in one plain table, or
-- an error. It is in the hot database, on each late partition (stores/postgres/late_guard.py). Idempotent.

-- What `tiering install` last knew of a dataset. The sealed and warm tables have these column names.
CREATE TABLE IF NOT EXISTS tiering.late_rule (
    dataset   text    PRIMARY KEY,
    late      text    NOT NULL,     -- the policy's replace, keep or refuse; `indexed` if key_checks.sql refuses
    key       text[]  NOT NULL,
    has_warm  boolean NOT NULL,     -- the ledger and the warm tier are in this database
    hot_table oid     NOT NULL,     -- attnums are valid only for this table, and not after a dump and restore
    columns   jsonb   NOT NULL,     -- name by attnum
    defaults  jsonb   NOT NULL      -- by name, the value that compressed units without the column have
);
ALTER TABLE tiering.late_rule
    ADD IF NOT EXISTS hot_name text,
    ADD IF NOT EXISTS micros integer;  -- the unit of a time that is a number since 1970
UPDATE tiering.late_rule SET hot_name = 'hot.' || dataset WHERE hot_name IS NULL;

-- The units that have been sealed.
CREATE TABLE IF NOT EXISTS tiering.late_unit (
    dataset     text        NOT NULL,
    begin_at    timestamptz NOT NULL,
    end_at      timestamptz NOT NULL,
    source      oid,                  -- its hot partition; while that is sealed, the unit has no other rows
    hot_table   oid         NOT NULL,
    last_attnum smallint    NOT NULL, -- later columns have their initial value in all of its rows
    unused      jsonb       NOT NULL, -- value by attnum, of the columns that are NULL or initial in all of its rows
    PRIMARY KEY (dataset, begin_at)
);

-- The columns of a late partition. `stored` is the name in the sealed and warm tables, or null if they lack it so far.
CREATE OR REPLACE FUNCTION tiering.late_columns(late regclass, hot regclass, hot_table oid, known jsonb)
RETURNS TABLE (place smallint, attnum smallint, name text, stored text, type_id oid, type text, initial text,
               is_time boolean, is_generated boolean, has_default boolean)
LANGUAGE sql STABLE AS $body$
    SELECT l.attnum, h.attnum, h.attname::text,
           CASE WHEN hot::oid = hot_table THEN known ->> h.attnum::text ELSE h.attname::text END,
           h.atttypid, format_type(h.atttypid, h.atttypmod),
           CASE WHEN l.atthasmissing THEN (l.attmissingval::text::text[])[1] END,
           h.attnum = (SELECT partattrs[0] FROM pg_partitioned_table WHERE partrelid = hot),
           h.attgenerated <> '', h.atthasdef OR l.atthasdef OR h.attidentity <> ''
               OR (SELECT typdefault IS NOT NULL FROM pg_type WHERE oid = h.atttypid)
    FROM pg_attribute l JOIN pg_attribute h ON (h.attrelid, h.attname) = (hot, l.attname)
    WHERE l.attrelid = late AND l.attnum > 0 AND NOT l.attisdropped
$body$;

-- Called if a dataset has no rule. It returns in a database that was loaded from `pg_dump --schema-only`, which has the
-- triggers and the moved ranges, but no moved row to guard. In any other database it raises.
CREATE OR REPLACE FUNCTION tiering.require_schema_only_copy(of_dataset text) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    has_moved boolean := EXISTS (SELECT FROM tiering.late_unit WHERE dataset = of_dataset)
                         OR EXISTS (SELECT FROM tiering.hot_mark);
BEGIN
    -- The ledger may be in another database.
    IF NOT has_moved AND to_regclass('tiering.unit') IS NOT NULL THEN
        has_moved := EXISTS (SELECT FROM tiering.unit WHERE dataset = of_dataset);
    END IF;
    IF has_moved THEN
        RAISE EXCEPTION 'cannot write to %: rows have left the hot tier, but tiering.late_rule has no row for it',
            of_dataset USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'Run `tiering install`.';
    END IF;
    -- A snapshot from before the installation sees no rule either. Only a unique index shows that row to it: the
    -- INSERT then fails with a serialization failure. Otherwise it is rolled back.
    IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
        BEGIN
            INSERT INTO tiering.late_rule VALUES (of_dataset, '', '{}', false, 0, '{}', '{}') ON CONFLICT DO NOTHING;
            RAISE no_data_found;
        EXCEPTION WHEN no_data_found THEN
            NULL;
        END;
    END IF;
END $body$;

-- Find the current row with the key of `probe`. `place` is late (only `with_late`), stored (the row is in `older`),
-- none, or unknown if PostgreSQL cannot read the unit from here.
CREATE OR REPLACE FUNCTION tiering.find_older(
    probe anyelement, late regclass, rule tiering.late_rule, with_late boolean,
    OUT place text, OUT older anyelement, OUT unit tiering.late_unit
) LANGUAGE plpgsql AS $body$
DECLARE
    hot        CONSTANT regclass := pg_partition_root(late);
    sealed     CONSTANT regclass := format('hot.%I', rule.dataset || '_sealed');
    packed     CONSTANT regclass := to_regclass(format('warm.%I', rule.dataset || '_packed'));
    is_current CONSTANT boolean := current_setting('transaction_isolation') LIKE 'read %';
    part       record;
    home       record;
    ts         timestamptz;
    row_count  integer;
BEGIN
    SELECT string_agg(CASE WHEN stored IS NULL THEN format('%L', initial) ELSE format('o.%I', stored) END
                      || '::' || type, ', ' ORDER BY c.place) AS plain,
           string_agg(CASE WHEN stored IS NULL THEN format('%L', initial)
                           WHEN is_key AND NOT is_time THEN format('o.%I', stored)
                           ELSE format('CASE WHEN o.%1$I IS NULL THEN %2$L ELSE o.%1$I[i] END',
                                       stored, rule.defaults ->> stored) END
                      || '::' || type, ', ' ORDER BY c.place) AS unpacked,
           string_agg(format('o.%I', name) || equals, ' AND ') FILTER (WHERE is_key) AS same_late,
           string_agg(format('o.%I', stored) || equals, ' AND ') FILTER (WHERE is_key) AS same,
           string_agg(format('o.%I', stored) || equals || ' AND ', '') FILTER (WHERE is_key AND NOT is_time) AS series,
           min(name) FILTER (WHERE is_time) AS time_name, min(stored) FILTER (WHERE is_time) AS time_stored,
           count(*) FILTER (WHERE is_key) AS key_count
    INTO part
    FROM tiering.late_columns(late, hot, rule.hot_table, rule.columns) c,
        LATERAL (SELECT stored = ANY (rule.key)) AS k (is_key),
        -- The operator of a type from an extension is not on this function's search path.
        LATERAL (SELECT CASE WHEN is_key THEN format(' OPERATOR(%s.=) %s', coalesce((
            SELECT min(oprnamespace::regnamespace::text) FROM pg_operator JOIN pg_type t ON t.oid = type_id
            WHERE (oprname, oprleft, oprright, oprnamespace) = ('=', type_id, type_id, t.typnamespace)
        ), 'pg_catalog'), CASE WHEN NOT is_generated THEN format('($1).%I', name) ELSE (  -- not yet computed in NEW
            SELECT format('(SELECT (%s)::%s FROM (SELECT ($1).*) r)', pg_get_expr(adbin, adrelid), type)
            FROM pg_attrdef WHERE (adrelid, adnum) = (hot, c.attnum)
        ) END) END) AS e (equals);
    IF part.key_count <> cardinality(rule.key) THEN
        RAISE EXCEPTION 'the key columns of % have changed', hot
            USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'Correct the policy and run `tiering install`.';
    END IF;
    -- No copy is detached while these locks are held. Moves and the live view take them in the same order.
    EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE', concat_ws(', ONLY ', sealed,
        CASE WHEN rule.has_warm THEN format('warm.%I', rule.dataset) END, packed));
    IF with_late THEN
        EXECUTE format('SELECT FROM %s o WHERE %s FOR KEY SHARE', late, part.same_late) USING probe;
        GET DIAGNOSTICS row_count = ROW_COUNT;
        IF row_count > 0 THEN
            place := 'late';
            RETURN;
        END IF;
    END IF;
    EXECUTE format(CASE WHEN rule.micros IS NULL THEN 'SELECT to_timestamp(extract(epoch FROM ($1).%I))'
                        ELSE 'SELECT to_timestamp(($1).%I::float8 * $2 / 1e6)' END, part.time_name)
    INTO ts USING probe, rule.micros;
    SELECT * INTO unit FROM tiering.late_unit u WHERE u.dataset = rule.dataset AND u.begin_at <= ts AND u.end_at > ts
    ORDER BY u.begin_at DESC LIMIT 1;
    IF NOT is_current THEN
        -- A merge updates this row when it seals late rows, so that an older snapshot fails to lock it.
        PERFORM FROM tiering.late_unit u WHERE (u.dataset, u.begin_at) = (rule.dataset, unit.begin_at) FOR SHARE;
        IF NOT FOUND THEN
            PERFORM tiering.refuse_old_snapshot(rule.dataset);
        END IF;
    END IF;
    EXECUTE format('SELECT %s FROM %s o WHERE %s', part.plain, sealed, part.same) INTO older USING probe;
    GET DIAGNOSTICS row_count = ROW_COUNT;
    place := CASE WHEN row_count > 0 THEN 'stored' WHEN pg_partition_root(unit.source) = sealed THEN 'none' END;
    IF place IS NOT NULL OR NOT rule.has_warm THEN
        place := coalesce(place, 'unknown');
        RETURN;
    END IF;
    SELECT u.tier, u.tier = 'warm' AND u.is_compressed AND packed IS NOT NULL AS is_packed,
           CASE u.tier WHEN 'warm' THEN u.location ELSE r.location END AS location
    INTO home FROM tiering.unit u LEFT JOIN tiering.rehydrated r USING (dataset, begin_at, generation)
    WHERE u.dataset = rule.dataset AND u.begin_at <= ts AND u.end_at > ts ORDER BY u.begin_at DESC LIMIT 1;
    -- to_regclass and pg_relation_filenode see the current catalog, and pg_class is read with the snapshot.
    IF NOT is_current AND (home.tier IS NULL OR home.location IS NOT NULL AND NOT EXISTS (
        SELECT FROM pg_class WHERE oid = to_regclass(home.location) AND relfilenode = pg_relation_filenode(oid)
    )) THEN
        PERFORM tiering.refuse_old_snapshot(rule.dataset);
    ELSIF home.location IS NULL THEN
        place := CASE home.tier WHEN 'cold' THEN 'unknown' ELSE 'none' END;
        RETURN;
    END IF;
    EXECUTE CASE WHEN home.is_packed
        THEN format('SELECT %s FROM %s o, array_position(o.%I, ($1).%I) i WHERE %s i IS NOT NULL',
                    part.unpacked, home.location::regclass, part.time_stored, part.time_name, part.series)
        ELSE format('SELECT %s FROM %s o WHERE %s', part.plain, home.location::regclass, part.same) END
    INTO older USING probe;
    GET DIAGNOSTICS row_count = ROW_COUNT;
    place := CASE WHEN row_count > 0 THEN 'stored' ELSE 'none' END;
END $body$;

-- Classify the running statement once, and add the columns that it `omits`. The cache is a setting, which the writer
-- could change: it must hold nothing but column names, and decide nothing that tiering.late could not.
CREATE OR REPLACE FUNCTION tiering.late_statement(context text, late regclass, rule tiering.late_rule, path text[])
RETURNS jsonb LANGUAGE plpgsql AS $body$
DECLARE
    setting CONSTANT text := 'tiering.late_statement_' || late::oid;
    is_copy CONSTANT boolean :=
        left(context, 100) ~ $r$^[^"\n]*COPY$r$ AND left(context, 100) !~ $r$^[^":\n]*SQL$r$;
    stamp   text;
    verdict jsonb := nullif(current_setting(setting, true), '');
BEGIN
    IF is_copy THEN  -- its context shows the line being read, followed by the function that runs it, if any
        context := coalesce(substring(context FROM $r$\n(SQL statement "\s*[Cc][Oo][Pp][Yy]\s.*)$r$), '');
    END IF;
    stamp := concat(extract(epoch FROM statement_timestamp()), is_copy, path, hashtextextended(context, 0));
    IF verdict ->> 'stamp' IS DISTINCT FROM stamp THEN
        verdict := tiering.classify(tiering.running_statement(context), late, rule.key, path, is_copy);
        -- A row whose key comes from a sequence is new, wherever the older rows are.
        IF verdict ->> 'action' = 'insert' AND EXISTS (
            SELECT FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
            WHERE attrelid = pg_partition_root(late) AND attname = ANY (rule.key) AND NOT verdict -> 'given' ? attname
              AND (attidentity <> '' OR pg_get_expr(adbin, adrelid) ~ '^(nextval|gen_random_uuid|uuidv[47])[(]')
        ) THEN
            verdict := verdict || '{"action": "new"}';
        END IF;
        SELECT (verdict - 'given') || jsonb_build_object('stamp', stamp,
                   'omits', coalesce(jsonb_agg(name) FILTER (WHERE NOT verdict -> 'given' ? name), '[]'),
                   'unsure', coalesce(jsonb_agg(name ORDER BY attnum) FILTER (WHERE verdict -> 'unsure' ? name
                       AND NOT (verdict ? 'from_end' AND attnum < last_key)), '[]'))
        INTO verdict
        FROM (SELECT *, max(attnum) FILTER (WHERE stored = ANY (rule.key) AND NOT has_default) OVER () AS last_key
              FROM tiering.late_columns(late, pg_partition_root(late), rule.hot_table, rule.columns)) c
        WHERE NOT is_generated AND (stored = ANY (rule.key)) IS NOT TRUE;
        PERFORM set_config(setting, verdict::text, false);
    END IF;
    RETURN verdict;
END $body$;

-- Raise the error for a write whose result in a plain table cannot be had here.
CREATE OR REPLACE FUNCTION tiering.refuse_late_write(rule tiering.late_rule, place text, cause text, remedy text)
RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
    RAISE EXCEPTION 'cannot write to %: %, and %', rule.hot_name, cause, CASE
            WHEN place = 'stored' THEN 'a row with this key has been moved out of the table'
            WHEN rule.has_warm THEN 'its time range is cold, so PostgreSQL cannot look for a row with this key'
            ELSE 'its time range has left this database, so PostgreSQL cannot look for a row with this key' END
        USING ERRCODE = 'object_not_in_prerequisite_state', HINT = concat(remedy,
            CASE WHEN place = 'unknown' AND rule.has_warm THEN
                ' `tiering rehydrate` makes the time range readable here.' END,
            ' See docs/runbooks/late-rows.md.');
END $body$;

-- The columns that an INSERT of this row may have omitted: they are NULL or have a default, so nothing shows otherwise.
CREATE OR REPLACE FUNCTION tiering.doubtful_columns(given jsonb, verdict jsonb, late regclass) RETURNS text[]
LANGUAGE plpgsql STABLE AS $body$
BEGIN
    RETURN ARRAY(
        SELECT name FROM (
            SELECT name, is_doubtful, bool_and(is_doubtful) OVER (ORDER BY attnum DESC) AS is_at_end
            FROM tiering.late_columns(late, pg_partition_root(late), 0, '{}'),
                LATERAL (SELECT has_default OR given -> name = 'null') AS d (is_doubtful)
            WHERE verdict -> 'unsure' ? name) c
        WHERE CASE WHEN verdict ? 'from_end' THEN is_at_end ELSE is_doubtful END);
END $body$;

-- Whether every row of a unit has the same values in these columns as `probe`, so that replacing it loses nothing.
CREATE OR REPLACE FUNCTION tiering.are_unused(probe anyelement, columns text[], late regclass, unit tiering.late_unit)
RETURNS boolean LANGUAGE plpgsql AS $body$
DECLARE
    condition text;
    is_unused boolean;
BEGIN
    SELECT string_agg(CASE WHEN unit.unused ? attnum::text OR attnum > unit.last_attnum
        THEN format('($1).%I::text IS NOT DISTINCT FROM %L::%s::text', name,
                    CASE WHEN attnum > unit.last_attnum THEN initial ELSE unit.unused ->> attnum::text END, type)
        ELSE 'false' END, ' AND ') INTO condition
    FROM tiering.late_columns(late, pg_partition_root(late), 0, '{}') WHERE name = ANY (columns);
    EXECUTE 'SELECT ' || condition INTO is_unused USING probe;
    RETURN is_unused AND unit.hot_table = pg_partition_root(late);
END $body$;

-- Runs with its owner's rights, because writers need none on the warm tier. The trigger's WHEN clause, which runs with
-- the writer's, sets tiering.late_writer: whether row-level security applies, followed by the search path.
CREATE OR REPLACE FUNCTION tiering.guard_late_insert() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    writer   CONSTANT text[] := current_setting('tiering.late_writer');
    rule     tiering.late_rule;
    context  text;
    verdict  jsonb;
    action   text;
    omitted  text[];
    doubtful text[] := '{}';
    met      record;
    merged   text;
    cause    text;
    remedy   text;
BEGIN
    SELECT * INTO rule FROM tiering.late_rule WHERE dataset = TG_ARGV[0];
    IF NOT FOUND THEN
        PERFORM tiering.require_schema_only_copy(TG_ARGV[0]);
        RETURN NEW;
    ELSIF rule.late = 'indexed' AND current_setting('tiering.late', true) IS DISTINCT FROM 'upsert' THEN
        RETURN NEW;
    END IF;
    GET DIAGNOSTICS context = PG_CONTEXT;
    context := substr(context, length(split_part(context, E'\n', 1)) + 2);
    verdict := tiering.late_statement(context, TG_RELID, rule, writer[2:]);
    action := verdict ->> 'action';
    IF action = 'new' THEN
        RETURN NEW;
    ELSIF action = 'insert' AND current_setting('tiering.late', true) IS DISTINCT FROM 'upsert' THEN
        action := CASE rule.late WHEN 'keep' THEN 'nothing' WHEN 'refuse' THEN 'refuse' ELSE action END;
    END IF;
    IF action = 'unchecked' THEN
        RAISE EXCEPTION 'cannot write to %: the row''s time range has been moved, so only the key is checked '
            'for conflicts, but ON CONFLICT applies to another unique index', rule.hot_name
            USING ERRCODE = 'object_not_in_prerequisite_state',
                HINT = format('Write ON CONFLICT (%s).', array_to_string(rule.key, ', '));
    END IF;
    IF verdict -> 'unsure' <> '[]' THEN
        doubtful := tiering.doubtful_columns(to_jsonb(NEW), verdict, TG_RELID);
    END IF;
    IF action IN ('insert', 'update') AND verdict -> 'omits' = '[]' AND doubtful = '{}' THEN
        RETURN NEW;
    END IF;
    omitted := ARRAY(SELECT jsonb_array_elements_text(verdict -> 'omits'));
    SELECT * INTO met FROM tiering.find_older(NEW, TG_RELID, rule, true);
    IF action = 'nothing' AND met.place IN ('late', 'stored') THEN
        RETURN NULL;
    ELSIF met.place IN ('late', 'none') THEN
        RETURN NEW;  -- the late partition's own primary key does the rest
    ELSIF met.place = 'unknown' THEN
        IF action NOT IN ('insert', 'update') THEN
            cause := 'the statement depends on whether the row exists';
        ELSIF tiering.are_unused(NEW, omitted || doubtful, TG_RELID, met.unit) THEN
            RETURN NEW;
        ELSE
            cause := 'the statement does not set ' || array_to_string(omitted || doubtful, ', ');
        END IF;
        remedy := 'Use `tiering load FILE --dataset DATASET` with --on-conflict skip or replace, '
            'or write a complete row with '
            'ON CONFLICT DO UPDATE that sets every column from EXCLUDED.';
    ELSIF action = 'refuse' THEN
        RAISE EXCEPTION 'duplicate key value in %: a row with this key exists among the moved rows', rule.hot_name
            USING ERRCODE = 'unique_violation',
                SCHEMA = split_part(rule.hot_name, '.', 1), TABLE = split_part(rule.hot_name, '.', 2),
                HINT = 'The dataset has `late: refuse`. Use ON CONFLICT DO UPDATE to correct the row.';
    ELSIF action = 'other' THEN
        cause := 'the statement cannot be applied outside the hot tier';
        remedy := 'Send one INSERT, COPY, ON CONFLICT DO NOTHING, or DO UPDATE that only sets columns from EXCLUDED.';
    ELSIF writer[1]::boolean THEN
        cause := 'row-level security cannot be checked for the columns that the statement omits';
        remedy := 'Set every column.';
    ELSIF EXISTS (SELECT FROM unnest(doubtful) c WHERE to_jsonb(NEW) -> c <> to_jsonb(met.older) -> c) THEN
        cause := 'the statement does not show whether it sets ' || array_to_string(doubtful, ', ');
        remedy := 'List the columns after the table''s name, and do not use DEFAULT.';
    END IF;
    IF cause IS NOT NULL THEN
        PERFORM tiering.refuse_late_write(rule, met.place, cause, remedy);
    END IF;
    SELECT string_agg(format('($%s).%I', CASE WHEN name = ANY (omitted || doubtful) THEN 2 ELSE 1 END, name), ', ')
    INTO merged FROM unnest(tiering.column_names(TG_RELID)) AS name;
    EXECUTE 'SELECT ' || merged INTO NEW USING NEW, met.older;
    RETURN NEW;
END $body$;

-- A late row hides the older row with its key. Deleting it, or changing its key, would bring that row back.
CREATE OR REPLACE FUNCTION tiering.guard_late_change() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    rule    tiering.late_rule;
    is_old  CONSTANT boolean := TG_ARGV[1] = 'old';
    place   text;
    cause   text;
    remedy  text;
BEGIN
    SELECT * INTO rule FROM tiering.late_rule WHERE dataset = TG_ARGV[0];
    IF NOT FOUND THEN
        PERFORM tiering.require_schema_only_copy(TG_ARGV[0]);
        RETURN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
    END IF;
    -- A generated column is not yet computed in NEW, so any other column may change it.
    IF TG_OP = 'UPDATE' AND (SELECT bool_and(to_jsonb(OLD) -> name = to_jsonb(NEW) -> name)
        FROM (SELECT *, bool_or(is_generated AND stored = ANY (rule.key)) OVER () AS is_computed
              FROM tiering.late_columns(TG_RELID, pg_partition_root(TG_RELID), rule.hot_table, rule.columns)) c
        WHERE NOT is_generated AND (is_computed OR stored = ANY (rule.key))) THEN
        RETURN NEW;
    END IF;
    place := (tiering.find_older(CASE WHEN is_old THEN OLD ELSE NEW END, TG_RELID, rule, false)).place;
    IF place = 'none' THEN
        RETURN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
    ELSIF is_old THEN
        cause := 'removing a late row would bring back the row that it replaces';
        remedy := 'Use `tiering delete DATASET --where CONDITION` to delete the row from every tier. '
            'To withdraw only the correction, first run SET LOCAL tiering.late = ''replace''.';
    ELSIF place = 'stored' THEN
        RAISE EXCEPTION 'duplicate key value in %: a row with this key exists among the moved rows', rule.hot_name
            USING ERRCODE = 'unique_violation',
                SCHEMA = split_part(rule.hot_name, '.', 1), TABLE = split_part(rule.hot_name, '.', 2);
    ELSE
        cause := 'the new key of the row may be in use';
        remedy := 'Check with `tiering query SQL` that no row has the new key, because an INSERT would replace that '
            'row. If the key is free, insert the row with its new key. Then remove the old row with '
            '`tiering delete DATASET --where CONDITION`, where the condition selects only the old key.';
    END IF;
    PERFORM tiering.refuse_late_write(rule, place, cause, remedy);
    RETURN NULL;
END $body$;

-- Whoever may attach these functions to a table of their own could read the warm tier.
REVOKE ALL ON FUNCTION tiering.guard_late_insert(), tiering.guard_late_change() FROM PUBLIC;
