-- The trading platform's three common statements, as it writes them.
EXPLAIN (ANALYZE, BUFFERS)
SELECT symbol, timestamp, close
FROM market_data
WHERE symbol = 'AAPL'
  AND timestamp >= NOW() - INTERVAL '7 days'
ORDER BY timestamp DESC;

EXPLAIN (ANALYZE, BUFFERS)
SELECT
    symbol,
    date_trunc('hour', timestamp) as hour,
    avg(sentiment_score) as avg_sentiment,
    count(*) as post_count
FROM social_media_sentiment
WHERE symbol IN ('AAPL', 'GOOGL', 'MSFT')
  AND timestamp >= NOW() - INTERVAL '1 day'
GROUP BY symbol, date_trunc('hour', timestamp)
ORDER BY hour DESC, symbol;

WITH price_changes AS (
    SELECT symbol,
           (close - LAG(close) OVER (PARTITION BY symbol ORDER BY timestamp)) / LAG(close) OVER (PARTITION BY symbol ORDER BY timestamp) * 100 as price_change_pct
    FROM market_data
    WHERE timestamp >= NOW() - INTERVAL '1 day'
),
sentiment_changes AS (
    SELECT symbol,
           avg(sentiment_score) as avg_sentiment
    FROM social_media_sentiment
    WHERE timestamp >= NOW() - INTERVAL '1 day'
    GROUP BY symbol
)
SELECT p.symbol, p.price_change_pct, s.avg_sentiment,
       corr(p.price_change_pct, s.avg_sentiment) OVER () as correlation
FROM price_changes p
JOIN sentiment_changes s ON p.symbol = s.symbol
WHERE p.price_change_pct IS NOT NULL;
