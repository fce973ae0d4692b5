-- One row per operation. The lake's copies are under Object Lock (deployments/policies.yaml).
CREATE TABLE IF NOT EXISTS hot.audit_log (
    event_id      uuid        NOT NULL,
    ts            timestamptz NOT NULL,
    user_id       text,                                -- null: the system itself
    actor         text        NOT NULL,
    action_type   text        NOT NULL,
    action        text        NOT NULL,
    details       jsonb,
    success       boolean     NOT NULL,
    error_message text,
    duration_ms   integer,
    ip            inet,
    user_agent    text,
    PRIMARY KEY (ts, event_id)
) PARTITION BY RANGE (ts);
