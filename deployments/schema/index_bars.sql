-- Daily price bars, with the columns of market_bars.
CREATE TABLE IF NOT EXISTS hot.index_bars (
    symbol    text           NOT NULL,
    market    text           NOT NULL,
    timeframe text           NOT NULL,
    ts        timestamptz    NOT NULL,
    open      numeric(18, 8),
    high      numeric(18, 8),
    low       numeric(18, 8),
    close     numeric(18, 8),
    volume    bigint,
    amount    numeric(18, 2),
    source    text           NOT NULL,
    PRIMARY KEY (symbol, market, timeframe, ts, source)
) PARTITION BY RANGE (ts);
