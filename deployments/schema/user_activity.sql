-- One row per action of a user.
CREATE TABLE IF NOT EXISTS hot.user_activity (
    user_id     text        NOT NULL,
    activity_id uuid        NOT NULL,
    ts          timestamptz NOT NULL,
    action      text        NOT NULL,
    symbol      text,
    details     jsonb,
    ip          inet,
    session_id  text,
    PRIMARY KEY (user_id, ts, activity_id)
) PARTITION BY RANGE (ts);
