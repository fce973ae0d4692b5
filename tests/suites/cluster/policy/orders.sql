CREATE TABLE hot.orders (
    id   bigint      NOT NULL,
    ts   timestamptz NOT NULL,
    body text        NOT NULL,
    PRIMARY KEY (id, ts)
) PARTITION BY RANGE (ts);
