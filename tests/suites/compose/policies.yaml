# The shipped policy in small: bars, a person's rows and a person's documents, in one class.
market_data: {hot_to_warm: 7d, warm_to_cold: 2y, retention: 10y}

# No schedule may move data behind the twin's back, or occupy the worker.
schedules:
  hot-to-warm/market-data: off
  warm-to-cold/market-data: off
  expire/market-data: off
  backup/postgresql-full: off
  backup/mongodb-full: off
  backup/redis-full: off
  backup/configuration-full: off
  backup/lake-full: off
  dr-drill/tier-1: off

disaster_recovery:
  components:
    reporting: {store: lake, min_rows: 1, query: SELECT DISTINCT year(ts) FROM market_bars}
  tiers:
    1: {components: [postgresql_primary, mongodb, reporting], rto: 1h, rpo: 1d}

backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  mongodb: {full: daily 03:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  redis: {full: every 6h, retention: 7d}
  configuration: {full: daily 01:30 UTC, retention: 1y}
  lake: {full: every 1h, retention: 30d}

datasets:
  market_bars:
    {class: market_data, time_column: ts, key: [symbol, market, timeframe, ts, source], unit: 1d, suite: market_bars}
  user_activity: {class: market_data, time_column: ts, key: [user_id, ts, activity_id], unit: 1d, subject: user_id}
  notes:
    class: market_data
    hot: mongodb
    late: accept
    warm: mongodb
    time_column: ts
    key: [ts, _id]
    unit: 1d
    fields: {user_id: text, body: text}
    subject: user_id
