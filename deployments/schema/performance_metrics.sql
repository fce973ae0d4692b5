-- The performance of strategies, portfolios and models over time: return, Sharpe ratio, drawdown, accuracy.
CREATE TABLE IF NOT EXISTS hot.performance_metrics (
    strategy text             NOT NULL,
    metric   text             NOT NULL,
    ts       timestamptz      NOT NULL,
    value    double precision,
    details  jsonb,
    PRIMARY KEY (strategy, metric, ts)
) PARTITION BY RANGE (ts);
