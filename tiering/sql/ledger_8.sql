-- Version 8 of the ledger: one format for what earlier releases have stored.
-- `tiering.migrated_from` is the ledger's version before this migration, and 0 for a new ledger (migrations/__init__.py).

-- Facts about the whole installation.
CREATE TABLE IF NOT EXISTS tiering.setting (
    name  text PRIMARY KEY,
    value text NOT NULL
);

-- Earlier releases measured ages from the newest row unless the policy said otherwise. An upgrade must not expire the
-- rows that they would have kept.
INSERT INTO tiering.setting SELECT 'default_age_from', 'undecided'
WHERE current_setting('tiering.migrated_from')::integer BETWEEN 1 AND 7
ON CONFLICT DO NOTHING;

-- Unless this comment said otherwise, earlier releases evaluated a user's SQL in UTC. An interrupted delete must be
-- finished that way. Updates and conversions have recorded their settings themselves, and have none if they used UTC.
UPDATE tiering.table_evidence SET state = state || '{"times": {"time_zone": "UTC", "date_style": "ISO, YMD"}}'
WHERE state ->> 'kind' = 'delete' AND NOT state ? 'times'
  AND current_setting('tiering.migrated_from')::integer BETWEEN 1 AND 7
  AND obj_description('tiering.schema_version'::regclass, 'pg_class') IS DISTINCT FROM 'sql-settings: database';
COMMENT ON TABLE tiering.schema_version IS NULL;

-- Earlier releases chose the policy file by another rule (upgrade/readers/shipped_policy.py).
INSERT INTO tiering.setting SELECT 'has_earlier_policy_search', 'true'
WHERE current_setting('tiering.migrated_from')::integer BETWEEN 1 AND 7
ON CONFLICT DO NOTHING;

-- The steps of tiering/upgrade/steps/ that have yet to run, because they need more than this database.
CREATE TABLE IF NOT EXISTS tiering.pending_step (
    number integer PRIMARY KEY
);
INSERT INTO tiering.pending_step SELECT generate_series(1, 3)
WHERE current_setting('tiering.migrated_from')::integer BETWEEN 1 AND 7
ON CONFLICT DO NOTHING;

-- What each move does (MoveKind in stores/ledger/records.py). `transition` is the name under which it is reported.
-- Check first, because `tiering install` repeats this script, and ALTER TABLE blocks all readers.
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'tiering.move'::regclass AND attname = 'kind') THEN
        ALTER TABLE tiering.move ADD COLUMN kind text;
        UPDATE tiering.move SET kind = CASE
            WHEN transition = 'hot-to-warm' AND target ~ '^[a-z][a-z0-9+-]*://' THEN 'hot-to-cold'
            WHEN transition <> 'delete' THEN transition
            WHEN details -> 'updated_field_ids' -> 0 IS NOT NULL THEN 'update'
            WHEN (details ->> 'reopened_count')::bigint > 0 THEN 'reopen'
            WHEN details ->> 'selected' IS NULL THEN 'convert'
            ELSE 'delete' END;
        ALTER TABLE tiering.move ALTER COLUMN kind SET NOT NULL;
    END IF;
END $$;

-- What `tiering reconcile` compares its outcome with. model/versions.py explains the columns.
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'tiering.unit_version'::regclass AND attname = 'checksum') THEN
        ALTER TABLE tiering.unit_version ADD checksum text NOT NULL DEFAULT '', ADD child_rows jsonb NOT NULL DEFAULT '{}';
    END IF;
END $$;

-- Releases up to 0.3.0 stored `true` for a merge of documents, where a merge of rows has the name of a table.
UPDATE tiering.move SET details = details - 'late' WHERE details -> 'late' = 'true';

-- Releases up to 0.4.0 recorded a partition's indexes, foreign keys and grants as [kind, SQL before its name, SQL after
-- its name]. Only the grants run once the partition has left the schema tiering_stage.
UPDATE tiering.move SET details = jsonb_build_object('partition_definition', jsonb_build_object('statements', (
    SELECT coalesce(jsonb_agg(jsonb_build_array(
               CASE entry ->> 0 WHEN 'index' THEN 'empty' WHEN 'reference' THEN 'foreign_keys' ELSE 'filled' END,
               format('%s %I.%I %s', entry ->> 1,
                      CASE entry ->> 0 WHEN 'grant' THEN split_part(name, '.', 1) ELSE 'tiering_stage' END,
                      substr(name, strpos(name, '.') + 1), entry ->> 2)) ORDER BY position), '[]')
    FROM jsonb_array_elements(details -> 'partition_objects') WITH ORDINALITY AS entries (entry, position),
         LATERAL (SELECT details ->> 'partition') AS partition (name)
    ))) || (details - 'partition_objects')
WHERE jsonb_typeof(details -> 'partition_objects') = 'array' AND details ->> 'partition' <> '';

-- Release 0.9.0 stored the kind of an unfinished undo or discard under another key, which release 0.8.0 did not read.
UPDATE tiering.table_evidence SET state = state - 'operation' || jsonb_build_object('kind', state -> 'operation')
WHERE state ? 'operation';

-- The CRC-32 of each block of a lake file (stores/objects/blocks.py). The file's name contains its hash, so a row is
-- never outdated. A missing row is computed again from the file.
CREATE TABLE IF NOT EXISTS tiering.block_checksum (
    file_name text  PRIMARY KEY,
    checksums bytea NOT NULL
);
GRANT SELECT ON tiering.block_checksum TO PUBLIC;   -- every reader checks what it reads

-- The commands that are changing rows which clients may have cached (stores/ledger/cache_epoch.py).
ALTER TABLE tiering.access_epoch ADD COLUMN IF NOT EXISTS writers bigint[] NOT NULL DEFAULT '{}';

-- The time ranges in which a delete, a discard, an erasure or an undo has changed only some rows of a table and its
-- children (stores/ledger/unfinished.py). A record without a span covers all times.
CREATE OR REPLACE FUNCTION tiering.unfinished_ranges(of_root text)
RETURNS TABLE (begins timestamptz, ends timestamptz, message text, hint text) LANGUAGE sql STABLE AS $$
    SELECT coalesce((state #>> '{span,0}')::timestamptz, '-infinity'),
           coalesce((state #>> '{span,1}')::timestamptz, 'infinity'),
           concat(CASE WHEN state ->> 'kind' ^@ 'undo' THEN 'an undo' WHEN state ->> 'kind' = 'erasure' THEN 'an erasure'
                       ELSE 'a ' || (state ->> 'kind') END, ' of rows of ', of_root, ' has not finished'),
           'If that command is still running, wait for it. '
               || coalesce(state ->> 'remedy', 'Otherwise `tiering status` says how to finish it.')
    FROM tiering.table_evidence
    WHERE dataset ^@ (of_root || '/') AND state ->> 'kind' <> 'untier' AND state -> 'span' IS DISTINCT FROM 'null'
$$;
