-- The schemas and the write fence that both databases need. Every statement is idempotent.
CREATE SCHEMA IF NOT EXISTS hot;
CREATE SCHEMA IF NOT EXISTS warm;
CREATE SCHEMA IF NOT EXISTS live;
CREATE SCHEMA IF NOT EXISTS tiering;
CREATE SCHEMA IF NOT EXISTS tiering_stage;
CREATE SCHEMA IF NOT EXISTS tier_trash;

-- The position up to which each write-behind journal has been flushed to this database. It is updated in the same
-- transaction as the rows, so every acknowledged row is written exactly once (tiering/access/write/behind.py).
CREATE TABLE IF NOT EXISTS tiering.journal (
    journal    text        PRIMARY KEY,
    position   bigint      NOT NULL,
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- The latest high-water mark, if the ledger is in another database (tiering/lifecycle/integrity/marks.py).
CREATE TABLE IF NOT EXISTS tiering.hot_mark (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    mark     jsonb   NOT NULL
);
-- Every role that reads the datasets checks it. Granting again would fail for a role that does not own the table.
DO $$ BEGIN
    IF NOT has_table_privilege('public', 'tiering.hot_mark', 'SELECT') THEN
        GRANT SELECT ON tiering.hot_mark TO PUBLIC;
    END IF;
END $$;

-- The fence of a sealed unit. Applications write to hot.<dataset>, whose late partition receives the rows of sealed
-- units; this trigger rejects writes that address a sealed partition directly.
CREATE OR REPLACE FUNCTION tiering.refuse_sealed_write() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION '%.% is sealed', TG_TABLE_SCHEMA, TG_TABLE_NAME
        USING ERRCODE = 'object_not_in_prerequisite_state',
              HINT = 'Write to the hot.<dataset> table: late rows are kept and merged by the next run.';
END $$;
