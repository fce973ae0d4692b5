-- The index of the moved rows' keys, in the hot database (docs/decisions/0092-moved-keys.md). Idempotent.

-- A unique index (`u`) or a foreign key (`f`) that also covers the moved rows of a dataset.
CREATE TABLE IF NOT EXISTS tiering.key_guard (
    id         integer GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    dataset    text    NOT NULL,
    root       text    NOT NULL,     -- the topmost parent of the dataset
    kind       text    NOT NULL,
    recipe     text    NOT NULL,     -- how its keys were computed, without the names of plain columns
    -- What `tiering install` last knew. tiering.list_keys finds the constraint again after a migration or a restore.
    table_name text    NOT NULL,
    table_id   oid     NOT NULL,
    name       text    NOT NULL,
    object_id  oid     NOT NULL,
    shape      text    NOT NULL,
    definition text    NOT NULL,
    field_ids  integer[] NOT NULL,   -- its columns in the moved rows
    field_id   integer,              -- its only column, if reads can use it for lookups
    time_sql   text,                 -- the time of the row `new`; null for a child table
    replaces   boolean NOT NULL,     -- a new row may replace a moved row
    has_key    boolean NOT NULL,     -- it includes the dataset's key and time, so an equal row is the same row
    cascades   boolean NOT NULL,
    dead_count bigint  NOT NULL DEFAULT 0   -- the rows of dropped key sets whose keys are still in blocks
);
CREATE INDEX IF NOT EXISTS key_guard_dataset ON tiering.key_guard (dataset);

-- The keys of one time range. A key counts only while its set exists, so dropping a set removes its keys at once.
CREATE TABLE IF NOT EXISTS tiering.key_set (
    id         integer     GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    dataset    text        NOT NULL,
    begin_at   timestamptz NOT NULL,
    end_at     timestamptz NOT NULL,
    guards     integer[]   NOT NULL,                -- those for which it has the keys of all rows
    version    text        NOT NULL,                -- the last change of the moved rows that it has followed
    row_count  bigint      NOT NULL DEFAULT 0,
    is_pending boolean     NOT NULL DEFAULT false,  -- it still lacks the keys of a detached partition
    is_draft   boolean     NOT NULL DEFAULT false   -- it is being built, and will replace the range's set
);
CREATE UNIQUE INDEX IF NOT EXISTS key_set_range ON tiering.key_set (dataset, begin_at) WHERE NOT is_draft;
CREATE INDEX IF NOT EXISTS key_set_pending ON tiering.key_set (dataset) WHERE is_pending;

-- Keys are stored in sorted runs, as in an LSM tree. The blocks of a run do not overlap.
CREATE TABLE IF NOT EXISTS tiering.key_run (
    id        bigint  GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    guard     integer NOT NULL,
    low       bigint  NOT NULL,
    high      bigint  NOT NULL,
    key_count bigint  NOT NULL
);
CREATE INDEX IF NOT EXISTS key_run_guard ON tiering.key_run (guard, high);
CREATE TABLE IF NOT EXISTS tiering.key_block (
    run  bigint    NOT NULL,
    high bigint    NOT NULL,
    keys bigint[]  NOT NULL,
    sets integer[] NOT NULL,   -- the set of each key, or one for all
    PRIMARY KEY (run, high)
);

-- The deleted rows whose moved rows the next run deletes. Each has a record of unfinished work with the same number.
CREATE TABLE IF NOT EXISTS tiering.key_cascade (
    id       bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    dataset  text        NOT NULL,
    fields   integer[]   NOT NULL,   -- field IDs, which outlive a rename or a drop of their columns
    value    text[]      NOT NULL,
    begin_at timestamptz NOT NULL,
    end_at   timestamptz NOT NULL,
    recheck  text                    -- for a foreign key with NO ACTION, a query for the deleted row
);

-- SQL for a 64-bit hash that is the same for equal values, in every session and after a restore. PostgreSQL's own
-- hashes of integers and times have only 32 bits, those of numbers ignore the sign, and those of enums depend on OIDs.
CREATE OR REPLACE FUNCTION tiering.hash_sql(value text, type_id oid, collation_id oid, seed integer) RETURNS text
LANGUAGE sql STABLE AS $body$
    SELECT format(CASE
        WHEN typname IN ('int2', 'int4', 'int8', 'anyenum', 'anyarray', 'record', 'jsonb')
            THEN 'hashtextextended((%1$s)::text COLLATE "C", %4$s)'
        WHEN typname IN ('text', 'bpchar') THEN 'hashtextextended((%1$s)::%2$s::text COLLATE %3$s, %4$s)'
        WHEN typname = 'uuid' THEN 'uuid_hash_extended(%1$s, %4$s)'
        WHEN typname = 'numeric' THEN 'hashtextextended(trim_scale((%1$s)::numeric)::text COLLATE "C", %4$s)'
        WHEN typname IN ('timestamptz', 'timestamp', 'date', 'time')
            THEN 'hashtextextended(trim_scale(extract(epoch FROM (%1$s)::%2$s))::text COLLATE "C", %4$s)'
        WHEN EXISTS (SELECT FROM pg_amproc JOIN pg_opfamily f ON f.oid = amprocfamily JOIN pg_am m ON m.oid = opfmethod
                     WHERE (amname, amproclefttype, amprocnum) = ('hash', type_id, 2))
            THEN 'CASE WHEN num_nulls(%1$s) = 0 THEN hash_record_extended(ROW((%1$s)'
                || CASE WHEN typtype <> 'p' THEN '::%2$s' ELSE '' END || '), %4$s) END'
        ELSE 'hashtextextended((%1$s)::text COLLATE "C", %4$s)' END,
        value, format_type(type_id, -1),
        coalesce((SELECT c.oid::regcollation::text FROM pg_collation c
                  WHERE c.oid = collation_id AND NOT collisdeterministic), '"C"'), seed)
    FROM pg_type WHERE oid = type_id
$body$;

-- SQL for the key of a row, which is null if the constraint does not apply to it. One integer is its own key.
CREATE OR REPLACE FUNCTION tiering.key_sql(parts text[], types oid[], collations oid[], predicate text, are_nulls_equal boolean)
RETURNS text LANGUAGE sql STABLE AS $body$
    SELECT format(CASE WHEN predicate IS NULL THEN '(%s)' ELSE 'CASE WHEN %2$s THEN %1$s END' END, CASE
        WHEN types <@ '{int2,int4,int8}'::regtype[]::oid[] AND cardinality(parts) = 1 AND NOT are_nulls_equal
            THEN format('(%s)::bigint', parts[1])
        ELSE string_agg(format(CASE WHEN are_nulls_equal THEN 'coalesce(%s, %s)' ELSE '%s' END,
                               tiering.hash_sql(part, type_id, collation_id, place::integer), place), ' # ' ORDER BY place)
        END, predicate)
    FROM unnest(parts, types, collations) WITH ORDINALITY AS u (part, type_id, collation_id, place)
$body$;

-- The unique indexes and foreign keys that a table has now, each with its guard, if any.
--   own_key       SQL for the key of one of the table's rows
--   checked_key   SQL for the key of the row `checked_row` of `checked_table`: the table itself, or the referenced one
--   equality      an indexable condition for the table's rows that have the key of the checked row $1
CREATE OR REPLACE FUNCTION tiering.list_keys(of_dataset text, of_table oid, checked_row text DEFAULT '($1)')
RETURNS TABLE (guard integer, is_current boolean, kind text, name text, object_id oid, index_id oid, shape text,
               definition text, recipe text, columns text[], parts text[], is_plain boolean, own_key text,
               checked_table oid, checked_columns text[], checked_key text, equality text, is_deferrable boolean)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET jit = off
SET timezone = 'UTC' SET datestyle = 'ISO' AS $body$
#variable_conflict use_column
BEGIN RETURN QUERY
    WITH found AS (
        SELECT 'u' AS kind, relname::text AS name, indexrelid AS object_id, indexrelid AS index_id, indrelid AS checked_table,
               indkey[:indnkeyatts - 1]::int2[] AS own_numbers, indkey[:indnkeyatts - 1]::int2[] AS checked_numbers,
               pg_get_expr(indpred, indrelid) AS predicate, false AS is_deferrable,
               coalesce((to_jsonb(x) ->> 'indnullsnotdistinct')::boolean, false) AS are_nulls_equal,
               ARRAY(SELECT refobjsubid::int2 FROM pg_depend WHERE (indpred IS NOT NULL OR indexprs IS NOT NULL)
                     AND (classid, objid, refobjid) = ('pg_class'::regclass, indexrelid, indrelid)
                     AND refobjsubid > 0 ORDER BY 1) AS used_numbers
        FROM pg_index x JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = of_table AND indisunique AND indisvalid
        UNION ALL
        SELECT 'f', conname, oid, conindid, confrelid, conkey, confkey, NULL, condeferrable, false, '{}'
        FROM pg_constraint WHERE conrelid = of_table AND contype = 'f' AND conparentid = 0
    ), described AS (
        SELECT f.*, p.*, predicate IS NULL AND 0 <> ALL (own_numbers) AS is_plain
        FROM found f JOIN pg_index x ON indexrelid = index_id, LATERAL (
            SELECT array_agg(own_part ORDER BY place) AS parts, array_agg(checked_part ORDER BY place) AS checked_parts,
                   array_agg(checked_row || '.' || checked_part ORDER BY place) AS row_parts,
                   array_agg(CASE own_number WHEN 0 THEN own_part ELSE 'value' END ORDER BY place) AS blank_parts,
                   array_agg(checked.attname::text ORDER BY place) AS checked_columns,
                   array_agg(opcintype ORDER BY place) AS types, array_agg(indcollation[slot] ORDER BY place) AS collations,
                   string_agg(format('(%s) OPERATOR(%s.=) (SELECT %s FROM (SELECT ($1).*) r)%s', own_part,
                                     opcnamespace::regnamespace, checked_part,
                                     ' COLLATE ' || nullif(indcollation[slot], 0)::regcollation), ' AND ') AS equality
            FROM unnest(own_numbers, checked_numbers) WITH ORDINALITY AS u (own_number, checked_number, place)
            CROSS JOIN LATERAL (SELECT CASE kind WHEN 'u' THEN place::integer - 1
                                       ELSE array_position(indkey::int2[], checked_number) END) AS s (slot)
            JOIN pg_opclass o ON o.oid = indclass[slot]
            LEFT JOIN pg_attribute own ON (own.attrelid, own.attnum) = (of_table, own_number)
            LEFT JOIN pg_attribute checked ON (checked.attrelid, checked.attnum) = (checked_table, checked_number),
            coalesce(quote_ident(own.attname), pg_get_indexdef(index_id, slot + 1, false)) AS own_part,
            coalesce(quote_ident(checked.attname), own_part) AS checked_part) p
    )
    SELECT g.id, g.recipe = k.recipe, d.kind, d.name, d.object_id, index_id, k.shape, k.definition, k.recipe,
           ARRAY(SELECT attname::text FROM unnest(own_numbers || used_numbers) WITH ORDINALITY AS u (number, place)
                 JOIN pg_attribute ON (attrelid, attnum) = (of_table, number) ORDER BY place),
           parts, is_plain, k.own_key, checked_table, checked_columns,
           CASE WHEN generating_list IS NOT NULL
                    THEN format('(SELECT %s FROM (SELECT %s FROM (SELECT %s.*) r) r)', k.own_key, generating_list, checked_row)
                WHEN is_plain THEN tiering.key_sql(row_parts, types, collations, NULL, are_nulls_equal)
                ELSE format('(SELECT %s FROM (SELECT %s.*) r)', k.own_key, checked_row) END,
           concat_ws(' AND ', d.equality, predicate), is_deferrable
    FROM described d
    CROSS JOIN LATERAL (
        SELECT concat(own_numbers, used_numbers, checked_table) AS shape,
               concat(parts, predicate, are_nulls_equal, CASE d.kind WHEN 'f' THEN checked_table::regclass END,
                      checked_parts) AS definition,
               tiering.key_sql(blank_parts, types, collations, predicate, are_nulls_equal) AS recipe,
               tiering.key_sql(parts, types, collations, predicate, are_nulls_equal) AS own_key OFFSET 0) k
    -- A BEFORE trigger does not see the value of a generated column.
    LEFT JOIN LATERAL (
        SELECT string_agg(CASE attgenerated WHEN '' THEN quote_ident(attname) ELSE format('(%s)::%s AS %I',
                   pg_get_expr(adbin, adrelid), format_type(atttypid, atttypmod), attname) END, ', ')
        FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE d.kind = 'u' AND attrelid = of_table AND attnum = ANY (own_numbers || used_numbers)
        HAVING bool_or(attgenerated <> '')) generating (generating_list) ON true
    -- Numbers of columns survive a rename, and names survive a restore from a dump.
    LEFT JOIN LATERAL (
        SELECT g.id, g.recipe FROM tiering.key_guard g
        WHERE (g.dataset, g.kind) = (of_dataset, d.kind) AND CASE WHEN g.table_id = of_table
            THEN g.shape = k.shape AND (g.recipe = k.recipe OR g.object_id = d.object_id OR g.name = d.name)
            ELSE g.definition = k.definition OR g.name = d.name END
        ORDER BY g.recipe = k.recipe DESC, g.definition = k.definition DESC, g.id LIMIT 1) g ON true
    ORDER BY d.kind DESC, d.object_id;
END $body$;

-- The sets that have a key, one row for each.
CREATE OR REPLACE FUNCTION tiering.find_key(of_guard integer, key bigint) RETURNS SETOF tiering.key_set
LANGUAGE sql STABLE AS $body$
    SELECT * FROM tiering.key_set WHERE id = ANY (ARRAY(
        SELECT coalesce(sets[place], sets[1]) FROM tiering.key_run r,
            LATERAL (SELECT keys, sets FROM tiering.key_block WHERE run = r.id AND high >= key ORDER BY high LIMIT 1) b,
            unnest(array_positions(keys, key)) AS place
        WHERE guard = of_guard AND r.high >= key AND r.low <= key))
$body$;

-- Append sorted keys to a run. A block of 160 stays below the size at which PostgreSQL would compress it. Equal keys
-- have the same rank, and so share a block.
CREATE OR REPLACE FUNCTION tiering.write_blocks(to_run bigint, keys bigint[], sets integer[]) RETURNS void
LANGUAGE sql SET work_mem = '64MB' SET jit = off AS $body$
    INSERT INTO tiering.key_block
    SELECT to_run, max(key), array_agg(key), CASE WHEN min(set_id) = max(set_id) THEN ARRAY[min(set_id)] ELSE array_agg(set_id) END
    FROM (SELECT key, coalesce(set_id, sets[1]) AS set_id, (rank() OVER (ORDER BY key) - 1) / 160 AS block
          FROM (SELECT unnest(keys) AS key, unnest(sets) AS set_id) pairs) ranked
    GROUP BY block
$body$;

-- One of a dataset's sequences. Unlike a table, a sequence is cheap to read, and reaches older snapshots.
--   taken    when rows last left the table, in microseconds
--   fresh    when rows last left it that were too new for some snapshot to see them
--   max N    the highest key of guard N, if that is an integer column
CREATE OR REPLACE FUNCTION tiering.key_clock(of_dataset text, event text) RETURNS regclass LANGUAGE sql STABLE
RETURN to_regclass(format('tiering.%I', 'moved_' || of_dataset || ' ' || event));

-- Add keys to a set. `keys` has a row for each moved row, and a column for each guard.
CREATE OR REPLACE FUNCTION tiering.add_keys(to_set integer, guards integer[], keys bigint[]) RETURNS void
LANGUAGE plpgsql SET work_mem = '64MB' SET jit = off AS $body$
DECLARE
    sorted  bigint[];
    new_run bigint;
    mark    regclass;
BEGIN
    FOR place IN 1 .. cardinality(guards) LOOP
        sorted := (SELECT array_agg(DISTINCT key) FROM (SELECT unnest(keys[:][place:place])) u (key) WHERE key IS NOT NULL);
        CONTINUE WHEN sorted IS NULL;
        INSERT INTO tiering.key_run (guard, low, high, key_count)
        VALUES (guards[place], sorted[1], sorted[cardinality(sorted)], cardinality(sorted)) RETURNING id INTO new_run;
        PERFORM tiering.write_blocks(new_run, sorted, ARRAY[to_set]);
        mark := (SELECT tiering.key_clock(dataset, 'max ' || id) FROM tiering.key_guard WHERE id = guards[place]);
        IF mark IS NOT NULL THEN  -- the lock keeps a concurrent move from lowering it
            PERFORM pg_advisory_lock(hashtextextended(mark::text, 0));
            PERFORM setval(mark, greatest(pg_sequence_last_value(mark), max(high))) FROM tiering.key_run WHERE guard = guards[place];
            PERFORM pg_advisory_unlock(hashtextextended(mark::text, 0));
        END IF;
    END LOOP;
END $body$;

-- Record rows in the transaction that takes them from the application's table. `age` is that of their newest `xmin`.
-- Without a count, the rows are in a sealed table, and their keys will follow.
CREATE OR REPLACE FUNCTION tiering.note_moved_rows(
    of_dataset text, begins timestamptz, ends timestamptz, of_version text, of_guards integer[],
    added_count bigint, age integer, keys bigint[]
) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    micros CONSTANT bigint := extract(epoch FROM clock_timestamp()) * 1000000;
    to_set integer;
BEGIN
    IF added_count = 0 THEN
        RETURN;
    END IF;
    -- They could belong to a new row with the deleted row's key, and would be deleted with the old ones.
    IF EXISTS (SELECT FROM tiering.key_cascade WHERE dataset = of_dataset AND begin_at < ends AND end_at > begins) THEN
        RAISE EXCEPTION 'moved rows of this time range refer to a deleted row, and have to be deleted first'
            USING ERRCODE = 'lock_not_available';
    END IF;
    INSERT INTO tiering.key_set AS s (dataset, begin_at, end_at, guards, version, row_count, is_pending)
    VALUES (of_dataset, begins, ends, of_guards, of_version, coalesce(added_count, 0), added_count IS NULL)
    ON CONFLICT (dataset, begin_at) WHERE NOT is_draft DO UPDATE SET
        end_at = ends, row_count = s.row_count + excluded.row_count, is_pending = s.is_pending OR excluded.is_pending,
        guards = ARRAY(SELECT unnest(s.guards) INTERSECT SELECT unnest(of_guards))
    RETURNING id INTO to_set;
    PERFORM tiering.add_keys(to_set, of_guards, keys), setval(tiering.key_clock(of_dataset, 'taken'), micros);
    PERFORM pg_stat_clear_snapshot();
    IF age IS NULL OR EXISTS (SELECT FROM pg_stat_get_activity(NULL)
                              WHERE pid <> pg_backend_pid() AND pg_catalog.age(backend_xmin) >= age) THEN
        PERFORM setval(tiering.key_clock(of_dataset, 'fresh'), micros);
    END IF;
END $body$;

-- Transfer the lowest keys of some runs to the end of another, without those of dropped sets. Returns whether all have
-- been transferred. Only one session may merge the runs of a guard.
CREATE OR REPLACE FUNCTION tiering.merge_runs(sources bigint[], target bigint) RETURNS boolean
LANGUAGE plpgsql SET work_mem = '64MB' SET jit = off AS $body$
DECLARE
    top    CONSTANT bigint := 9223372036854775807;
    bound  bigint;
    merged record;
BEGIN
    SELECT coalesce(min((SELECT high FROM tiering.key_block WHERE run = source ORDER BY high
                         OFFSET 1000 / cardinality(sources) LIMIT 1)), top) INTO bound FROM unnest(sources) AS source;
    WITH straddling AS (
        SELECT b.* FROM unnest(sources) AS source,
            LATERAL (SELECT * FROM tiering.key_block WHERE run = source AND high > bound ORDER BY high LIMIT 1) b
    ), shortened AS (
        UPDATE tiering.key_block b SET (keys, sets) = (
            SELECT array_agg(key), array_agg(coalesce(set_id, s.sets[1]))
            FROM unnest(s.keys, s.sets) AS u (key, set_id) WHERE key > bound)
        FROM straddling s WHERE (b.run, b.high) = (s.run, s.high) AND bound >= ANY (s.keys)
    ), taken AS (
        DELETE FROM tiering.key_block WHERE run = ANY (sources) AND high <= bound RETURNING *
    )
    SELECT array_agg(key) AS keys, array_agg(set_id) AS sets INTO merged FROM (
        SELECT key, coalesce(set_id, first_set) AS set_id
        FROM (SELECT unnest(keys) AS key, unnest(sets) AS set_id, sets[1] AS first_set
              FROM (TABLE taken UNION ALL TABLE straddling) blocks) pairs
        WHERE key <= bound) live
    WHERE set_id IN (SELECT id FROM tiering.key_set);
    PERFORM tiering.write_blocks(target, merged.keys, merged.sets);
    UPDATE tiering.key_run SET key_count = key_count + coalesce(cardinality(merged.keys), 0) WHERE id = target;
    IF bound = top THEN
        DELETE FROM tiering.key_run WHERE id = ANY (sources) OR (id = target AND key_count = 0);
        -- The former bounds may be the keys of erased rows.
        UPDATE tiering.key_run SET high = (SELECT max(high) FROM tiering.key_block WHERE run = target), low = (
            SELECT min(key) FROM unnest((SELECT keys FROM tiering.key_block WHERE run = target ORDER BY high LIMIT 1)) key)
        WHERE id = target;
    END IF;
    RETURN bound = top;
END $body$;
