"""Default definitions of the application components that disaster recovery tests check, such as `trading_api`.

Each component has queries that must succeed on the restored data. Policy files from earlier releases use these names
without defining them. A definition under `disaster_recovery.components` in the policy file takes precedence. The
built-in policy contains the same definitions.
"""

COMPONENTS = """
trading_api:
  - name: the last 7 days of one symbol
    store: postgresql
    database: warm
    min_rows: 1
    query: >-
      WITH newest AS (SELECT symbol, ts FROM live.market_bars ORDER BY ts DESC LIMIT 1)
      SELECT format('%s bars of %s, last close %s', count(*), symbol, (array_agg(close ORDER BY ts DESC))[1])
      AS summary FROM live.market_bars
      WHERE symbol = (SELECT symbol FROM newest) AND ts > (SELECT ts - interval '7 days' FROM newest)
      GROUP BY symbol
  - name: the open positions
    store: postgresql
    query: SELECT count(*) || ' positions' AS summary, count(DISTINCT user_id || symbol), sum(quantity)
      FROM hot.positions
  - {name: the cache for the bars, store: redis}
analytics_api:
  - name: sentiment by symbol
    store: mongodb
    query: >-
      {"aggregate": "social_sentiment", "pipeline": [{"$match": {"score": {"$exists": true}}},
      {"$group": {"_id": "$symbol", "score": {"$avg": "$score"}, "posts": {"$sum": "$post_count"}}}]}
  - name: the newest analysis results
    store: mongodb
    query: '{"find": "analysis_results", "sort": {"created_at": -1}, "limit": 20}'
user_interface:
  - name: the newest sessions and reports
    store: mongodb
    query: >-
      {"aggregate": "analysis_sessions", "pipeline": [{"$sort": {"created_at": -1}}, {"$limit": 20},
      {"$unionWith": {"coll": "research_reports", "pipeline": [{"$sort": {"created_at": -1}}, {"$limit": 20}]}}]}
  - name: the users' settings
    store: postgresql
    query: SELECT count(*) || ' users' AS summary, sum(length(settings::text)) FROM hot.user_configurations
reporting:
  name: bars by month over all tiers
  store: lake
  min_rows: 1
  query: >-
    SELECT concat(sum(count(*)) OVER (), ' bars in ', count(*) OVER (), ' months') AS summary,
    date_trunc('month', ts) AS month FROM market_bars GROUP BY month ORDER BY month
"""
