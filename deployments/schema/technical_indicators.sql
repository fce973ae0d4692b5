-- Indicator values computed from the bars.
CREATE TABLE IF NOT EXISTS hot.technical_indicators (
    symbol    text           NOT NULL,
    indicator text           NOT NULL,
    timeframe text           NOT NULL,
    ts        timestamptz    NOT NULL,
    value     double precision,
    params    jsonb,
    PRIMARY KEY (symbol, indicator, timeframe, ts)
) PARTITION BY RANGE (ts);
