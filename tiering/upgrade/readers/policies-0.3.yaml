# The policy file: datasets, tier ages, retention, backups and recovery objectives.
# Reference: docs/reference/policies.md. Check it with `tiering policies lint`; every flow and `tiering plan` also
# validate it before anything moves.
#
# `6m` and `6mo` both mean six months; minutes are not accepted. `–` means never.
# The ages must be in this order: hot_to_warm <= compression <= warm_to_cold <= retention.

market_data: {hot_to_warm: 7d, warm_to_cold: 2y, compression: 7d, retention: 10y}
news_data: {hot_to_warm: 1d, warm_to_cold: 6m, compression: –, retention: 5y}
social_data: {hot_to_warm: 4h, warm_to_cold: 3m, compression: –, retention: 2y}
analysis_results: {hot_to_warm: 7d, warm_to_cold: 1y, compression: –, retention: 7y}
user_data: {hot_to_warm: 30d, warm_to_cold: 2y, compression: –, retention: 7y}
audit_logs: {hot_to_warm: 1d, warm_to_cold: 1y, compression: –, retention: 7y}

# When the flows run, by deployment name. `tiering schedules` lists all of them; those not named here have default times,
# and backups follow `backup_strategy`. A value is a cron expression in UTC, `daily 02:00 UTC`, `every 4h`, a list or off.
# Daily order: hot to warm, then the read-heavy steps (during the night in China), then expiry. Classes start one by one.
schedules:
  hot-to-warm/market-data: daily 10:30 UTC
  compress/market-data: daily 12:30 UTC
  warm-to-cold/market-data: daily 17:00 UTC
  expire/market-data: daily 20:00 UTC
  hot-to-warm/news-data: "40 */6 * * *"
  warm-to-cold/news-data: daily 17:10 UTC
  expire/news-data: daily 20:10 UTC
  hot-to-warm/social-data: "20 * * * *"
  warm-to-cold/social-data: daily 17:20 UTC
  expire/social-data: daily 20:20 UTC
  hot-to-warm/analysis-results: daily 01:50 UTC
  warm-to-cold/analysis-results: daily 17:30 UTC
  expire/analysis-results: daily 20:30 UTC
  hot-to-warm/user-data: daily 02:10 UTC
  warm-to-cold/user-data: daily 17:40 UTC
  expire/user-data: daily 20:40 UTC
  hot-to-warm/audit-logs: daily 02:30 UTC
  warm-to-cold/audit-logs: daily 17:50 UTC
  expire/audit-logs: daily 20:50 UTC

# The sweep keeps a superseded copy for `undo_window`, so that its rows can be recovered. It deletes an unreferenced
# file `grace` after the file was last in use.
sweep: {undo_window: 1d, grace: 1d}

# Storage prices for the cost estimates of `tiering plan`. These are list prices of one region; set your own.
prices:
  currency: USD
  gib_month: {hot: 0.25, warm: 0.115, STANDARD: 0.023, STANDARD_IA: 0.0125, GLACIER_IR: 0.004, DEEP_ARCHIVE: 0.00099}
  put_thousand: 0.005
  get_thousand: 0.0004

# Read frequency can move a transition earlier or later by up to `shift_max` of its age. Retention is never shifted.
placement: {shift_max: 0.5, residency: 1d}

# Multi-region deployments only (docs/guides/regions.md). The stores of each region are configured in .env.<region>.
regions:
  primary: us-east-1
  backups: [us-west-2, eu-west-1]
  witness: eu-west-1  # its bucket records which region may be the primary
  lag: 30s
  failover: 5min
  decide: person

# Recovery objectives, which `tiering drill` measures against. Tier 1 is restored first.
# rto: the time from the incident until the tier is back in service, including `detection`.
# rpo: the period of most recent writes that may be lost.
disaster_recovery:
  detection: 60s  # time until a missing heartbeat, of the stores or of Prefect, raises an alarm
  probe: 1s  # time within which a component must answer a test query
  tiers:
    1: {components: [redis, postgresql_primary, trading_api], rto: 15min, rpo: 1min}
    2: {components: [mongodb, analytics_api, user_interface], rto: 1h, rpo: 15min}
    3: {components: [reporting, batch_jobs, archival_data], rto: 4h, rpo: 1h}
  # full: restore the whole tier. partial: restore only the failed components.
  incidents: {complete_outage: full, data_corruption: full, partial_outage: partial, performance_degradation: partial}
  # The applications, and the queries that must succeed on the restored stores. Built in, without a definition:
  # postgresql_primary, mongodb, redis, archival_data (the lake and the files) and batch_jobs (the moves).
  components:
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

# Backup schedules and retention. Times are UTC, and `every 4h` counts from midnight.
# `log: continuous` archives the WAL or oplog, which allows point-in-time recovery (PITR) within `retention.log`.
# Older backups can be restored only to the time at which they were taken.
backup_strategy:
  postgresql:
    full: daily 02:00 UTC
    incremental: every 4h
    log: continuous
    retention: {full: 30d, incremental: 7d, log: 7d}
  mongodb:
    full: daily 03:00 UTC
    log: continuous
    retention: {full: 30d, log: 7d}
  redis:
    full: every 6h  # an RDB file of every master
    aof: daily 04:00 UTC
    retention: 7d
  application_data:
    full: every 1h  # recovery tier 3 has an RPO of 1 hour; unchanged files are stored once
    retention: 90d
  configuration:
    full: [on change, daily 01:30 UTC]
    retention: 1y
  lake:
    full: every 1h  # the lake is in recovery tier 3, which has an RPO of 1 hour
    retention: 30d

# What stays in the MongoDB of TradingAgents-CN behind `tiering gateway` (docs/tradingagents/gateway.md). Nothing is trimmed
# before the first `tiering gateway trim`. Reports, tasks and logs are not listed: their pages count all documents.
hot_windows:
  tradingagents.stock_daily_quotes:
    {time: trade_date, window: 2y, series: [symbol, data_source, period], lookups: [code]}
  tradingagents.stock_news:
    {time: publish_time, window: 6mo, series: [symbol], lookups: [symbols], keep: 10}
  tradingagents.social_media_messages:
    {time: publish_time, window: 3mo, series: [symbol], lookups: [message_id], subject: [user_id, author.user_id]}

# To add a dataset, see docs/guides/own-policy.md. Required keys: class, time_column, key, unit.
# Optional keys: hot and warm (postgresql, mongodb or s3), fingerprint, suite, sort, overrides, state (`moves`, `state`
# or `declared`), fields (typed columns of documents), subject (the person that a row is about), lock, importance,
# storage (ages for colder S3 storage classes), prefix, wait_for_backup, late.
datasets:
  market_bars:
    class: market_data
    time_column: ts
    key: [symbol, market, timeframe, ts, source]
    unit: 1d
    late: replace
    suite: market_bars
    sort: [symbol, ts, market, timeframe, source]

  index_bars:
    class: market_data
    time_column: ts
    key: [symbol, market, timeframe, ts, source]
    unit: 1y
    late: replace
    suite: market_bars
    sort: [symbol, ts, market, timeframe, source]
    # Backtests need decades of daily bars, so the class's retention of ten years is too short.
    overrides: {retention: 50y}

  technical_indicators:
    class: market_data
    time_column: ts
    key: [symbol, indicator, timeframe, ts]
    unit: 1mo
    late: replace
    suite: technical_indicators
    sort: [symbol, ts, indicator, timeframe]
    overrides: {warm_to_cold: 1y}

  financial_statements:
    class: market_data
    time_column: ts
    key: [symbol, report_period, report_type, ts, source]
    unit: 1y
    late: replace
    suite: financial_statements
    sort: [symbol, ts, report_period, report_type, source]
    # This equals the class's retention, so statements expire from the warm tier and never become cold.
    overrides: {warm_to_cold: 10y}

  # The documents of TradingAgents-CN byte for byte, which `tiering adopt` keeps (docs/tradingagents/adopting.md).
  originals:
    class: market_data
    time_column: ts
    key: [namespace, series, ts, id, version]
    unit: 1y
    late: replace
    subject: subject
    overrides: {warm_to_cold: 1y, compression: –, retention: –}

  news:
    class: news_data
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: publish_time
    key: [publish_time, _id]
    unit: 1d
    suite: news
    fields: {symbol: text, title: text, source: text, category: text, sentiment: text, sentiment_score: double}

  social_posts:
    class: social_data
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: publish_time
    key: [publish_time, _id]
    unit: 4h
    suite: social_posts
    fields:
      symbol: text
      platform: text
      message_id: text
      user_id: {path: author.user_id, type: text}
      likes: {path: engagement.likes, type: long}
      sentiment: text
      sentiment_score: double
    subject: user_id

  social_sentiment:
    class: social_data
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: ts
    key: [ts, _id]
    unit: 4h
    suite: social_sentiment
    fields: {symbol: text, platform: text, score: double, post_count: long}

  analysis_sessions:
    class: analysis_results
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: created_at
    key: [created_at, _id]
    unit: 1d
    suite: analysis_sessions
    fields: {session_id: text, user_id: text, symbol: text, status: text, progress: long, completed_at: date}
    subject: user_id

  analysis_results:
    class: analysis_results
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: created_at
    key: [created_at, _id]
    unit: 1d
    suite: analysis_results
    fields:
      analysis_id: text
      user_id: text
      symbol: text
      action: {path: decision.action, type: text}
      confidence: {path: decision.confidence, type: double}
      target_price: {path: decision.target_price, type: double}
    subject: user_id

  research_reports:
    class: analysis_results
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: created_at
    key: [created_at, _id]
    unit: 1d
    suite: research_reports
    fields: {report_id: text, user_id: text, symbol: text, title: text, research_depth: text}
    subject: user_id
    overrides: {warm_to_cold: 2y}

  trading_signals:
    class: analysis_results
    hot: mongodb
    warm: mongodb
    late: accept
    time_column: created_at
    key: [created_at, _id]
    unit: 1d
    suite: trading_signals
    fields: {symbol: text, action: text, strength: double, price: json, strategy: text}
    importance: critical

  user_activity:
    class: user_data
    time_column: ts
    key: [user_id, ts, activity_id]
    unit: 1d
    late: replace
    suite: user_activity
    subject: user_id

  # S3 Object Lock keeps the lake objects immutable until their retention ends.
  audit_log:
    class: audit_logs
    time_column: ts
    key: [ts, event_id]
    unit: 1d
    late: replace
    suite: audit_log
    subject: user_id
    lock: true

  # State tables hold current values instead of history. They are backed up but never move.
  user_configurations:
    class: user_data
    time_column: updated_at
    key: [user_id, updated_at]
    unit: 1mo
    subject: user_id
    state: state

  positions:
    class: user_data
    time_column: updated_at
    key: [user_id, symbol, updated_at]
    unit: 1mo
    subject: user_id
    state: state

  alert_triggers:
    class: user_data
    time_column: updated_at
    key: [alert_id, updated_at]
    unit: 1mo
    subject: user_id
    state: state

  # Objects in the files bucket. They start in STANDARD and move to cheaper storage classes under the same key.
  chart_images:
    class: analysis_results
    hot: s3
    warm: s3
    time_column: created_at
    key: [created_at, key]
    unit: 1mo
    prefix: charts/
    storage: {STANDARD_IA: 1mo, GLACIER_IR: 6mo, DEEP_ARCHIVE: 2y}
    overrides: {hot_to_warm: –, warm_to_cold: –}
    importance: archive

  report_exports:
    class: analysis_results
    hot: s3
    warm: s3
    time_column: created_at
    key: [created_at, key]
    unit: 1mo
    prefix: reports/
    storage: {STANDARD_IA: 1mo, GLACIER_IR: 1y, DEEP_ARCHIVE: 3y}
    overrides: {hot_to_warm: –, warm_to_cold: –}

  model_artifacts:
    class: analysis_results
    hot: s3
    warm: s3
    time_column: created_at
    key: [created_at, key]
    unit: 1mo
    prefix: models/
    storage: {STANDARD_IA: 3mo, GLACIER_IR: 2y}
    overrides: {hot_to_warm: –, warm_to_cold: –}
