# How long each class of data stays in each tier, and which dataset belongs to which class.
# Checked by `tiering plan` and by every flow before anything moves; see tiering/plan/policies.py for the rules.
#
# Ages count from a row's own time (its time_column) back from min(now, the dataset's newest row), in UTC,
# by the calendar: `6m` and `6mo` are six months, minutes are refused. `–` means never.
# Stages must come in this order: hot_to_warm, compression, warm_to_cold, retention.

market_data: {hot_to_warm: 7d, warm_to_cold: 2y, compression: 7d, retention: 10y}
news_data: {hot_to_warm: 1d, warm_to_cold: 6m, compression: –, retention: 5y}
social_data: {hot_to_warm: 4h, warm_to_cold: 3m, compression: –, retention: 2y}
analysis_results: {hot_to_warm: 7d, warm_to_cold: 1y, compression: –, retention: 7y}
user_data: {hot_to_warm: 30d, warm_to_cold: 2y, compression: –, retention: 7y}
audit_logs: {hot_to_warm: 1d, warm_to_cold: 1y, compression: –, retention: 7y}

# What a sweep waits for: a superseded copy can be brought back for `undo_window`; a file that nothing
# names any more is destroyed `grace` after it was last seen in use.
sweep: {undo_window: 1d, grace: 1d}

# What the tiers cost, for the estimates of `tiering plan`: list prices of one region, yours to set.
prices:
  currency: USD
  gib_month: {hot: 0.25, warm: 0.115, STANDARD: 0.023, STANDARD_IA: 0.0125, GLACIER_IR: 0.004, DEEP_ARCHIVE: 0.00099}
  put_thousand: 0.005
  get_thousand: 0.0004

# Heat may make a transition come earlier or later by this share of its age, never beyond; retention never shifts.
placement: {shift_max: 0.5, residency: 1d}

# What is promised after a disaster; drills measure against it (`tiering drill`, plan/drills.py). Tier 1 comes back first.
# rto: from the incident until it answers again, `detection` included. rpo: how much of the last writes may be gone.
disaster_recovery:
  detection: 60s  # the dead-man alarms of heartbeat and Prefect
  probe: 1s  # a component's query answers within so long
  tiers:
    1: {components: [redis, postgresql_primary, trading_api], rto: 15min, rpo: 1min}
    2: {components: [mongodb, analytics_api, user_interface], rto: 1h, rpo: 15min}
    3: {components: [reporting, batch_jobs, archival_data], rto: 4h, rpo: 1h}
  # full: everything of the tier. partial: only what failed.
  incidents: {complete_outage: full, data_corruption: full, partial_outage: partial, performance_degradation: partial}

# What is backed up when, and how long it is kept (plan/backups.py; docs/policies.md). All times are UTC. `every 4h` counts
# from midnight. log: continuous brings back any moment of the last `retention.log`; older backups are points in time.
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
    full: every 6h  # RDB of every master
    aof: daily 04:00 UTC
    retention: 7d
  application_data:
    full: every 1h  # tier 3 promises an RPO of 1 h; what did not change is stored once
    retention: 90d
  configuration:
    full: [on change, daily 01:30 UTC]
    retention: 1y
  lake:
    full: every 1h  # the archive is of tier 3, which may lose one hour
    retention: 30d

# Per dataset; docs/policies.md explains every key. Required: class, time_column, key, unit. Optional: hot and warm
# (postgresql, mongodb or s3), fingerprint, suite, sort, overrides, state (`moves`, `state`, `declared`), fields (typed
# columns of documents), subject (who a row is about), lock, importance, storage (ages of colder classes), prefix.
datasets:
  market_bars:
    class: market_data
    time_column: ts
    key: [symbol, market, timeframe, ts, source]
    unit: 1d
    suite: market_bars
    sort: [symbol, ts, market, timeframe, source]

  index_bars:
    class: market_data
    time_column: ts
    key: [symbol, market, timeframe, ts, source]
    unit: 1y
    suite: market_bars
    sort: [symbol, ts, market, timeframe, source]
    # Daily series of decades: backtests need them whole, so the class's ten years are too short.
    overrides: {retention: 50y}

  technical_indicators:
    class: market_data
    time_column: ts
    key: [symbol, indicator, timeframe, ts]
    unit: 1mo
    suite: technical_indicators
    sort: [symbol, ts, indicator, timeframe]
    overrides: {warm_to_cold: 1y}

  financial_statements:
    class: market_data
    time_column: ts
    key: [symbol, report_period, report_type, ts, source]
    unit: 1y
    suite: financial_statements
    sort: [symbol, ts, report_period, report_type, source]
    # Warm for ten years, which is also the class's retention: they expire from warm and never go cold.
    overrides: {warm_to_cold: 10y}

  news:
    class: news_data
    hot: mongodb
    warm: mongodb
    time_column: publish_time
    key: [publish_time, _id]
    unit: 1d
    suite: news
    fields: {symbol: text, title: text, source: text, category: text, sentiment: text, sentiment_score: double}

  social_posts:
    class: social_data
    hot: mongodb
    warm: mongodb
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
    time_column: ts
    key: [ts, _id]
    unit: 4h
    suite: social_sentiment
    fields: {symbol: text, platform: text, score: double, post_count: long}

  analysis_sessions:
    class: analysis_results
    hot: mongodb
    warm: mongodb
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
    suite: user_activity
    subject: user_id

  # Under S3 object lock in the lake until its retention is over: nobody can change what was logged.
  audit_log:
    class: audit_logs
    time_column: ts
    key: [ts, event_id]
    unit: 1d
    suite: audit_log
    subject: user_id
    lock: true

  # State tables: the present, not a history. They never move by age; backups carry them.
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

  # Objects of the files bucket. Their hot tier is STANDARD; a colder class is the same object, cheaper to keep.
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
