-- Version 7 of the ledger: the history of each unit. Earlier programs would change a unit without recording it.

-- The owner's epoch (tiering.installation) when the mark was made.
ALTER TABLE tiering.mark ADD COLUMN IF NOT EXISTS term bigint NOT NULL DEFAULT 0;

-- Earlier releases named the remedy for a quarantine only in its message.
UPDATE tiering.move SET details = details || jsonb_build_object('remedy', remedy)
FROM unnest(ARRAY['convert', 'conflicts']) AS remedy
WHERE state = 'QUARANTINED' AND NOT details ? 'remedy' AND strpos(problem, 'tiering ' || remedy) > 0;

-- One row for each change of tiering.unit, written by stores/ledger/versions.py. model/versions.py explains the columns.
CREATE TABLE IF NOT EXISTS tiering.unit_version (
    number            bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    token             uuid        NOT NULL DEFAULT gen_random_uuid(),
    parent            uuid,
    dataset           text        NOT NULL,
    begin_at          timestamptz NOT NULL,
    end_at            timestamptz NOT NULL,
    cause             text        NOT NULL,
    place             text        NOT NULL CHECK (place IN ('hot', 'warm', 'cold', 'expired', 'empty')),
    object_key        text        NOT NULL,               -- without the bucket, which a failover changes
    generation        integer     NOT NULL,
    row_count         bigint      NOT NULL,
    move_id           bigint      NOT NULL,
    term              bigint      NOT NULL,
    mark_number       bigint      NOT NULL,
    hot_mark          bigint      NOT NULL,
    undone_move_ids   bigint[]    NOT NULL DEFAULT '{}',
    returned_move_ids bigint[]    NOT NULL DEFAULT '{}',
    is_copied         boolean     NOT NULL DEFAULT false  -- whether the bucket has it; the only column that changes
);
CREATE INDEX IF NOT EXISTS unit_version_of_unit ON tiering.unit_version (dataset, begin_at, number);
CREATE INDEX IF NOT EXISTS unit_version_uncopied ON tiering.unit_version (number) WHERE NOT is_copied;

-- The baseline of each time range that has no history. Before it come the returns of rows to the hot tier that a
-- restore of the hot database could still lose.
WITH closed AS NOT MATERIALIZED (
    SELECT * FROM tiering.move WHERE state IN ('COMMITTED', 'RECLAIMED')
), last_change AS (
    SELECT DISTINCT ON (dataset, begin_at) dataset, begin_at, end_at, move_id, transition FROM closed
    WHERE (transition IN ('hot-to-warm', 'merge', 'expire', 'untier') AND NOT details ? 'undone')
       OR (transition = 'delete' AND details ? 'before')
    ORDER BY dataset, begin_at, move_id DESC
), baseline AS (
    SELECT dataset, begin_at, coalesce(u.end_at, m.end_at) AS end_at, 'baseline' AS cause,
           coalesce(u.tier, CASE c.transition WHEN 'delete' THEN 'empty' ELSE 'hot' END) AS place,
           coalesce(substring(u.location FROM '/(lake/[^/]+/year=.+)$'), '') AS object_key,
           coalesce(u.generation, 1) AS generation, coalesce(u.row_count, 0) AS row_count,
           coalesce(c.move_id, 0) AS move_id, (SELECT coalesce(max(number), 0) FROM tiering.mark) AS mark_number,
           0::bigint AS hot_mark, '{}'::bigint[] AS returned_move_ids
    FROM tiering.unit u
    FULL JOIN (SELECT dataset, begin_at, max(end_at) AS end_at FROM closed WHERE transition <> 'delete'
               GROUP BY dataset, begin_at) m USING (dataset, begin_at)
    LEFT JOIN last_change c USING (dataset, begin_at)
), undo AS MATERIALIZED (
    -- An undo wrote its mark just before its audit row.
    SELECT details->'moves' AS move_ids, (SELECT max(number) FROM tiering.mark WHERE made_at <= at) AS hot_mark
    FROM tiering.audit WHERE action = 'undo'
), returned AS (
    SELECT m.dataset, m.begin_at, m.end_at, cause, m.row_count, m.move_id, hot_mark
    FROM closed m, LATERAL (
        SELECT 'untier', (m.details->>'mark')::bigint WHERE m.transition = 'untier' AND NOT m.details ? 'undone'
        UNION ALL
        SELECT 'reopen', (m.details->>'hot_mark_number')::bigint WHERE m.details ? 'reopened_count'
        UNION ALL
        SELECT 'undo', hot_mark FROM undo
        WHERE m.details ? 'undone' AND move_ids @> to_jsonb(m.move_id)
          AND m.transition IN ('hot-to-warm', 'merge', 'expire')
          AND NOT (m.transition = 'hot-to-warm' AND m.details ? 'key')  -- a direct export returns to the warm tier
    ) AS given (cause, hot_mark)
    WHERE hot_mark > 0 AND (cause = 'reopen' OR NOT EXISTS (
        SELECT FROM tiering.move later WHERE (later.dataset, later.begin_at) = (m.dataset, m.begin_at)
          AND later.state IN ('COMMITTED', 'RECLAIMED')
          AND later.move_id > m.move_id AND later.transition IN ('hot-to-warm', 'merge', 'expire', 'untier')
          AND (later.transition = 'untier' OR NOT later.details ? 'undone')))
), every_version AS MATERIALIZED (
    SELECT *, gen_random_uuid() AS token FROM (
        TABLE baseline
        UNION ALL
        SELECT dataset, begin_at, end_at, cause, 'hot', '', 1, row_count, move_id, hot_mark, hot_mark,
               CASE cause WHEN 'undo' THEN ARRAY[move_id] ELSE '{}' END FROM returned
    ) AS found
    WHERE NOT EXISTS (SELECT FROM tiering.unit_version v WHERE (v.dataset, v.begin_at) = (found.dataset, found.begin_at))
)
INSERT INTO tiering.unit_version (token, parent, dataset, begin_at, end_at, cause, place, object_key, generation,
                                  row_count, move_id, term, mark_number, hot_mark, returned_move_ids)
SELECT token, lag(token) OVER (PARTITION BY dataset, begin_at ORDER BY cause = 'baseline', mark_number, move_id),
       dataset, begin_at, end_at, cause, place, object_key, generation, row_count, move_id,
       (SELECT coalesce(max((claim->>'epoch')::bigint), 0) FROM tiering.installation), mark_number, hot_mark,
       returned_move_ids
FROM every_version ORDER BY cause = 'baseline', mark_number, move_id;
