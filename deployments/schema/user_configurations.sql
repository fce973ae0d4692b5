-- Current state: it is backed up but never moves.
CREATE TABLE IF NOT EXISTS hot.user_configurations (
    user_id    text        NOT NULL PRIMARY KEY,
    settings   jsonb       NOT NULL,
    updated_at timestamptz NOT NULL
);
