-- Current state: it is backed up but never moves.
CREATE TABLE IF NOT EXISTS hot.positions (
    user_id    text           NOT NULL,
    symbol     text           NOT NULL,
    quantity   numeric(18, 4) NOT NULL,
    avg_price  numeric(18, 8) NOT NULL,
    currency   text           NOT NULL,
    opened_at  timestamptz    NOT NULL,
    updated_at timestamptz    NOT NULL,
    PRIMARY KEY (user_id, symbol)
);
