-- Check the application's writes against the index of moved keys (moved_keys.sql). Idempotent.
-- The triggers' own functions are generated (stores/postgres/moved_keys/triggers.py). They only rule out a conflict
-- quickly. Everything else is decided here, from the catalog, so that it stays right after any migration.

-- The definitions of a table's indexes. Immutable, so that it runs only when a trigger's plan is made, which
-- PostgreSQL does again after any change of that table.
CREATE OR REPLACE FUNCTION tiering.digest_indexes(of_table regclass, indexes oid[]) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO' AS $body$
BEGIN
    RETURN hashtextextended(ARRAY(SELECT pg_get_indexdef(id) FROM unnest(indexes) AS id)::text, 0);
END $body$;

-- The table on which a trigger was created, given the partition or chunk on which it has fired.
CREATE OR REPLACE FUNCTION tiering.guarded_table(fired_on oid, trigger_name name) RETURNS oid LANGUAGE plpgsql STABLE AS $body$
DECLARE
    found_id oid;
BEGIN
    WITH RECURSIVE up (id, depth) AS (
        SELECT fired_on, 0 UNION ALL SELECT inhparent, depth + 1 FROM pg_inherits JOIN up ON inhrelid = id)
    SELECT id INTO found_id FROM up JOIN pg_trigger ON tgrelid = id
    WHERE tgfoid = (SELECT tgfoid FROM pg_trigger WHERE (tgrelid, tgname) = (fired_on, trigger_name))
    ORDER BY depth DESC LIMIT 1;
    IF found_id IS NULL THEN
        PERFORM tiering.refuse_old_snapshot(fired_on::regclass::text);
    END IF;
    RETURN found_id;
END $body$;

-- Whether the snapshot of a REPEATABLE READ transaction may predate an event of tiering.key_clock. A move sets the
-- clock before it commits, and `margin` allows for that.
CREATE OR REPLACE FUNCTION tiering.predates_move(clock regclass, margin interval) RETURNS boolean LANGUAGE sql
RETURN current_setting('transaction_isolation') NOT LIKE 'read %'
    AND coalesce(pg_sequence_last_value(clock) >= extract(epoch FROM transaction_timestamp() - margin) * 1000000, false);

-- Whether no row of a dataset has moved yet. Writes must then succeed even if a key cannot be computed here.
CREATE OR REPLACE FUNCTION tiering.has_no_keys(of_dataset text) RETURNS boolean LANGUAGE sql
RETURN pg_sequence_last_value(tiering.key_clock(of_dataset, 'taken')) IS NULL
    AND NOT EXISTS (SELECT FROM tiering.key_set WHERE dataset = of_dataset);

-- The time ranges whose moved rows have a key.
CREATE OR REPLACE FUNCTION tiering.find_moved(of_dataset text, guard integer, key bigint, equality text, checked anyelement)
RETURNS tstzmultirange LANGUAGE plpgsql AS $body$
DECLARE
    pending tstzmultirange := (SELECT range_agg(tstzrange(begin_at, end_at)) FROM tiering.key_set
                               WHERE dataset = of_dataset AND is_pending);
    is_sealed boolean;
BEGIN
    IF tiering.predates_move(tiering.key_clock(of_dataset, 'fresh'), '0') THEN
        PERFORM tiering.refuse_old_snapshot(of_dataset);
    END IF;
    -- The sealed table first: its keys are in the index before it goes.
    IF pending IS NOT NULL THEN
        EXECUTE format('SELECT EXISTS (SELECT FROM hot.%I WHERE %s)', of_dataset || '_sealed', equality)
        INTO is_sealed USING checked;
    END IF;
    RETURN coalesce((SELECT range_agg(tstzrange(begin_at, end_at)) FROM tiering.find_key(guard, key)), '{}')
        + CASE WHEN is_sealed THEN pending ELSE '{}' END;
END $body$;

-- The sorted items of the list in an outline such as `( b , lower ? )`, without the schemas of functions.
CREATE OR REPLACE FUNCTION tiering.sql_items(outline text) RETURNS text[] LANGUAGE sql IMMUTABLE
RETURN ARRAY(SELECT DISTINCT regexp_replace(item, '^[^ ]+ [.] ', '')
             FROM string_to_table(btrim(substring(outline FROM '^ *[(]([^()]*)[)]')), ' , ') AS item ORDER BY 1);

-- The unique indexes for which the running statement says ON CONFLICT DO NOTHING. Which statement of a string is
-- running cannot be known, so all of its inserts into the table have to agree. An unrecognized statement has none.
CREATE OR REPLACE FUNCTION tiering.list_skipping_indexes(statements text, of_dataset text, of_table oid) RETURNS oid[]
LANGUAGE plpgsql STABLE AS $body$
DECLARE
    tokens  text := tiering.sql_tokens_with_prepared(statements);
    piece   text;
    named   text;
    clause  text;
    covered oid[];
    agreed  oid[];
BEGIN
    IF strpos(tokens, '''') > 0 OR tokens ~ ' (merge into|; copy) ' THEN
        RETURN '{}';
    END IF;
    FOREACH piece IN ARRAY (string_to_array(tokens, ' insert into '))[2:] LOOP
        named := substring(piece FROM '^[^ ]+(?: [.] [^ ]+)*');
        -- The writer's search path is not known here. A view or a rule may lead to the table too.
        CONTINUE WHEN NOT EXISTS (
            SELECT FROM tiering.sql_names(named, '.') AS names, pg_class c WHERE relname = names[cardinality(names)]::name
               AND (c.oid = of_table OR relhasrules OR of_table IN (SELECT pg_partition_ancestors(c.oid))));
        clause := substring(tiering.sql_outline(substr(piece, length(named) + 1)) FROM ' on conflict((?: .*?)?) do nothing ');
        WITH indexes AS (
            SELECT name, object_id, tiering.sql_items(tiering.sql_outline(tiering.sql_tokens(
                       '(' || array_to_string(parts, ', ') || ')'))) = tiering.sql_items(clause) AS is_listed
            FROM tiering.list_keys(of_dataset, of_table) WHERE kind = 'u')
        SELECT coalesce(array_agg(object_id), '{}') INTO covered FROM indexes
        WHERE (clause = '' OR ARRAY[name] = tiering.sql_names(substring(clause FROM '^ on constraint ([^ ]+)'), ',')
               OR is_listed AND (SELECT count(*) FROM indexes WHERE is_listed) = 1)
          AND object_id = ANY (coalesce(agreed, ARRAY[object_id]));
        agreed := covered;
    END LOOP;
    RETURN coalesce(agreed, '{}');
END $body$;

-- Whether a key that was found in these time ranges may belong to a row that reads no longer return.
CREATE OR REPLACE FUNCTION tiering.may_be_deleted(of_guard integer, ranges tstzmultirange) RETURNS boolean
LANGUAGE sql STABLE
RETURN EXISTS (SELECT FROM tiering.key_guard g JOIN tiering.key_cascade c ON c.dataset = g.root
               WHERE g.id = of_guard AND tstzrange(begin_at, end_at) && ranges);

-- Whether an INSERT skips a row, because it says DO NOTHING about a key that a moved row has. `context` is the
-- trigger's, without its own line. The writer could change the cached verdict, but that only skips rows of its own.
CREATE OR REPLACE FUNCTION tiering.skips_row(of_dataset text, of_table oid, context text, new anyelement) RETURNS boolean
LANGUAGE plpgsql AS $body$
DECLARE
    setting CONSTANT text := 'tiering.skipping_' || of_table;
    stamp   CONSTANT text := concat(extract(epoch FROM statement_timestamp()), ' ', hashtextextended(context, 0), ' ');
    indexes text := current_setting(setting, true);
    index   record;
    key     bigint;
    ranges  tstzmultirange;
BEGIN
    IF tiering.has_no_keys(of_dataset) THEN
        RETURN false;
    ELSIF starts_with(indexes, stamp) IS NOT TRUE THEN
        indexes := set_config(
            setting, stamp || tiering.list_skipping_indexes(tiering.running_statement(context), of_dataset, of_table)::text, false);
    END IF;
    FOR index IN SELECT * FROM tiering.list_keys(of_dataset, of_table)
                 WHERE guard IS NOT NULL AND object_id = ANY (substr(indexes, length(stamp) + 1)::oid[]) LOOP
        EXECUTE 'SELECT ' || index.checked_key INTO key USING new;
        CONTINUE WHEN key IS NULL;
        ranges := tiering.find_moved(of_dataset, index.guard, key, index.equality, new);
        IF ranges <> '{}' AND NOT tiering.may_be_deleted(index.guard, ranges) THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $body$;

-- Raise a unique violation if an inserted or updated row has a key of a moved row.
CREATE OR REPLACE FUNCTION tiering.check_unique(of_dataset text, of_table oid, is_update boolean, old anyelement, new anyelement)
RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    mode    CONSTANT text := current_setting('tiering.keys', true);
    index   record;
    key     bigint;
    old_key bigint;
    ranges  tstzmultirange;
    is_true boolean;
BEGIN
    IF tiering.has_no_keys(of_dataset) THEN
        RETURN;
    END IF;
    FOR index IN SELECT k.*, root, time_sql, replaces, has_key FROM tiering.list_keys(of_dataset, of_table) k
                 JOIN tiering.key_guard g ON g.id = k.guard WHERE k.kind = 'u' ORDER BY k.object_id LOOP
        EXECUTE 'SELECT ' || index.checked_key INTO key USING new;
        IF is_update THEN
            EXECUTE 'SELECT ' || index.checked_key INTO old_key USING old;
        END IF;
        CONTINUE WHEN key IS NULL OR key = old_key;
        ranges := tiering.find_moved(of_dataset, index.guard, key, index.equality, new);
        IF ranges = '{}' THEN
            -- An old snapshot cannot see the key of a row that has moved since, but it still sees that row.
            IF tiering.predates_move(tiering.key_clock(of_dataset, 'taken'), '10 min') THEN
                EXECUTE format('SELECT count(*) > 1 FROM %s WHERE %s', of_table::regclass, index.equality)
                INTO is_true USING new;
                IF is_true THEN
                    PERFORM tiering.refuse_old_snapshot(of_dataset);
                END IF;
            END IF;
            CONTINUE;
        END IF;
        -- A row replaces one with the same key and time. The merge stops at another duplicate in the same time range.
        -- Nobody has asked for that risk in the client's buffered upserts.
        IF mode IS DISTINCT FROM 'refuse' AND (mode = 'replace' OR index.replaces
                                               OR index.has_key AND current_setting('tiering.late', true) = 'upsert') THEN
            EXECUTE format('SELECT %s FROM (SELECT ($1).*) AS new', coalesce(index.time_sql || ' <@ $2', 'true'))
            INTO is_true USING new, ranges;
            CONTINUE WHEN is_true;
        END IF;
        RAISE EXCEPTION 'duplicate key value violates unique constraint "%"', index.name
            USING ERRCODE = 'unique_violation', CONSTRAINT = index.name,
                SCHEMA = (SELECT nspname FROM pg_namespace n JOIN pg_class c ON n.oid = relnamespace WHERE c.oid = of_table),
                TABLE = (SELECT relname FROM pg_class WHERE oid = of_table),
                DETAIL = format('A row with the same key (%s) has been moved out of the table.', array_to_string(index.parts, ', ')),
                HINT = CASE
                    WHEN tiering.may_be_deleted(index.guard, ranges)
                        THEN format('That row may be waiting to be deleted. Run `tiering run --dataset %s`, and try again.', index.root)
                    WHEN index.root = of_dataset THEN format('To change that row, run `tiering update %s --set ASSIGNMENTS --where CONDITION`.', of_dataset)
                    ELSE format('To change that row, first bring it back with `tiering untier %s`.', index.root) END;
    END LOOP;
END $body$;

-- Raise a foreign key violation if moved rows refer to a row that was deleted, or whose key was changed.
CREATE OR REPLACE FUNCTION tiering.check_reference(of_guard integer, referenced oid, is_update boolean, old anyelement, new anyelement)
RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    guarded   tiering.key_guard := (SELECT g FROM tiering.key_guard g WHERE id = of_guard);
    referring oid;
    reference record;
    key       bigint;
    new_key   bigint;
    ranges    tstzmultirange;
    number    bigint;
BEGIN
    -- The table may have been renamed, or restored from a dump, or both.
    SELECT conrelid INTO referring FROM pg_constraint JOIN pg_class c ON c.oid = conrelid
    JOIN pg_namespace n ON n.oid = relnamespace,
    LATERAL (SELECT nspname || '.' || relname = guarded.table_name) AS named (is_named)
    WHERE confrelid = referenced AND (is_named OR conrelid = guarded.table_id OR conname = guarded.name)
    ORDER BY is_named DESC, conname = guarded.name DESC, conrelid = guarded.table_id DESC LIMIT 1;
    SELECT * INTO reference FROM tiering.list_keys(guarded.dataset, referring)
    WHERE guard = of_guard AND checked_table = referenced;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    EXECUTE 'SELECT ' || reference.checked_key INTO key USING old;
    IF is_update THEN
        EXECUTE 'SELECT ' || reference.checked_key INTO new_key USING new;
    END IF;
    IF key IS NULL OR key = new_key THEN
        RETURN;
    END IF;
    -- The locks keep the referring rows from moving before a deferred check. In an old snapshot, locking a row that
    -- has moved since fails.
    IF reference.is_deferrable OR tiering.predates_move(tiering.key_clock(guarded.dataset, 'taken'), '10 min') THEN
        EXECUTE format('SELECT FROM %s WHERE %s FOR KEY SHARE', referring::regclass, reference.equality) USING old;
    END IF;
    ranges := tiering.find_moved(guarded.dataset, of_guard, key, reference.equality, old);
    IF ranges = '{}' THEN
        RETURN;
    END IF;
    IF guarded.cascades AND NOT is_update THEN
        SET CONSTRAINTS tiering.key_stays_deleted DEFERRED;  -- the transaction may have made all of them immediate
        INSERT INTO tiering.key_cascade (dataset, fields, value, begin_at, end_at, recheck)
        SELECT guarded.dataset, guarded.field_ids, array_agg(value ORDER BY place), lower(ranges), upper(ranges),
               (SELECT 'SELECT FROM ' || referenced::regclass || ' WHERE ' FROM pg_constraint
                WHERE oid = reference.object_id AND confdeltype = 'a')
               || string_agg(format('%I = %L', name, value), ' AND ')
        FROM unnest(reference.checked_columns) WITH ORDINALITY AS u (name, place),
             LATERAL (SELECT to_jsonb(old) ->> name) AS v (value)
        RETURNING id INTO number;
        INSERT INTO tiering.table_evidence VALUES (format('%s/cascade %s', guarded.dataset, number), 1, jsonb_build_object(
            'kind', 'cascade', 'number', number, 'lock', '', 'span', NULL, 'fields', guarded.field_ids), '[]');
        RETURN;
    END IF;
    RAISE EXCEPTION 'update or delete on table "%" violates foreign key constraint "%" on table "%"',
            (SELECT relname FROM pg_class WHERE oid = referenced), reference.name, (SELECT relname FROM pg_class WHERE oid = referring)
        USING ERRCODE = 'foreign_key_violation', CONSTRAINT = reference.name,
            SCHEMA = (SELECT nspname FROM pg_namespace n JOIN pg_class c ON n.oid = relnamespace WHERE c.oid = referring),
            TABLE = (SELECT relname FROM pg_class WHERE oid = referring),
            DETAIL = 'Rows that have been moved out of that table still refer to the key.',
            HINT = CASE
                WHEN guarded.root <> guarded.dataset OR is_update
                    THEN format('First bring those rows back with `tiering untier %s --from %s --to %s`. Afterwards, run '
                                '`tiering untier %1$s --resume-tiering`.', guarded.root,
                                to_char(lower(ranges) AT TIME ZONE 'UTC', 'YYYY-MM-DD'),
                                to_char(upper(ranges) AT TIME ZONE 'UTC' + interval '1 day -1 microsecond', 'YYYY-MM-DD'))
                WHEN EXISTS (SELECT FROM pg_constraint WHERE oid = reference.object_id AND confdeltype IN ('n', 'd'))
                    THEN format('First change those rows with `tiering update %s --set ASSIGNMENTS --where CONDITION`.', guarded.root)
                WHEN guarded.cascades OR EXISTS (SELECT FROM pg_partitioned_table WHERE partrelid = referenced)
                    THEN format('First delete those rows with `tiering delete %s --where CONDITION`.', guarded.root)
                ELSE format('First delete those rows with `tiering delete %1$s --where CONDITION`. To let every such '
                            'delete include them, add `cascade: [%2$s]` to the dataset %1$s, and run `tiering install`.',
                            guarded.root, reference.columns[1]) END;
END $body$;

-- Under NO ACTION, a transaction may delete a row and insert it again. Nothing shows whether it meant to
-- keep the moved rows that refer to it, as plain SQL would, or to delete them, as Django would.
CREATE OR REPLACE FUNCTION tiering.refuse_returned_key() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    has_returned boolean;
BEGIN
    EXECUTE format('SELECT EXISTS (%s)', NEW.recheck) INTO has_returned;
    IF has_returned THEN
        RAISE EXCEPTION 'this transaction deletes a row that moved rows of % refer to, and inserts its key again', NEW.dataset
            USING ERRCODE = 'foreign_key_violation',
                HINT = 'To keep the moved rows, update the row instead. To delete them, commit before the insert.';
    END IF;
    RETURN NULL;
END $body$;
REVOKE ALL ON FUNCTION tiering.refuse_returned_key FROM PUBLIC;
DROP TRIGGER IF EXISTS key_stays_deleted ON tiering.key_cascade;
CREATE CONSTRAINT TRIGGER key_stays_deleted AFTER INSERT ON tiering.key_cascade DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW WHEN (NEW.recheck IS NOT NULL) EXECUTE FUNCTION tiering.refuse_returned_key();
