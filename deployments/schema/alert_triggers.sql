-- Current state: it is backed up but never moves.
CREATE TABLE IF NOT EXISTS hot.alert_triggers (
    alert_id   uuid           NOT NULL PRIMARY KEY,
    user_id    text           NOT NULL,
    symbol     text           NOT NULL,
    condition  text           NOT NULL,
    threshold  numeric(18, 8) NOT NULL,
    is_active  boolean        NOT NULL,
    updated_at timestamptz    NOT NULL
);
