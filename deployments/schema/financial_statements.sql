-- Company reports, by their time of publication.
CREATE TABLE IF NOT EXISTS hot.financial_statements (
    symbol        text        NOT NULL,
    report_period date        NOT NULL,
    report_type   text        NOT NULL,
    ts            timestamptz NOT NULL,
    source        text        NOT NULL,
    revenue       numeric(24, 4),
    net_income    numeric(24, 4),
    total_assets  numeric(24, 4),
    total_equity  numeric(24, 4),
    currency      text,
    raw           jsonb,
    PRIMARY KEY (symbol, report_period, report_type, ts, source)
) PARTITION BY RANGE (ts);
