# Generated from the policy file by `tiering schedules export`. In the repository, `make docs` generates it again.
# To change a schedule, use `schedules:` in the policy file (docs/reference/policies.md). You can also edit this file:
# `tiering up` lays your changes over what the policy gives, and lists them. `prefect deploy --all` applies it as it is.
name: tiering
prefect-version: 3.9.9

definitions:
  work_pool: &work_pool
    name: local
    job_variables:
      env:
        PREFECT_LOGGING_EXTRA_LOGGERS: tiering
        PREFECT_FLOWS_HEARTBEAT_FREQUENCY: '30'
        ARROW_DEFAULT_MEMORY_POOL: system
  one_at_a_time: &one_at_a_time
    limit: 1
    collision_strategy: ENQUEUE

deployments:
  - name: market-data
    description: Moves old rows of market_data to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, market_data, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: market_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 10 * * *", timezone: UTC, slug: hot-to-warm-market-data-daily}

  - name: market-data
    description: Compresses the older data of market_data in the warm tier.
    tags: [tiering, lifecycle, compress, market_data]
    entrypoint: flows.lifecycle.compress
    parameters: {data_class: market_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 12 * * *", timezone: UTC, slug: compress-market-data-daily}

  - name: market-data
    description: Moves old rows of market_data from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, market_data, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: market_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 17 * * *", timezone: UTC, slug: warm-to-cold-market-data-nightly}

  - name: market-data
    description: Deletes the data of market_data that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, market_data, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: market_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 20 * * *", timezone: UTC, slug: expire-market-data-daily}

  - name: news-data
    description: Moves old rows of news_data to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, news_data, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: news_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 */6 * * *", timezone: UTC, slug: hot-to-warm-news-data-six-hourly}

  - name: news-data
    description: Moves old rows of news_data from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, news_data, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: news_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 17 * * *", timezone: UTC, slug: warm-to-cold-news-data-daily}

  - name: news-data
    description: Deletes the data of news_data that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, news_data, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: news_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 20 * * *", timezone: UTC, slug: expire-news-data-daily}

  - name: social-data
    description: Moves old rows of social_data to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, social_data, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: social_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 * * * *", timezone: UTC, slug: hot-to-warm-social-data-hourly}

  - name: social-data
    description: Moves old rows of social_data from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, social_data, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: social_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 17 * * *", timezone: UTC, slug: warm-to-cold-social-data-daily}

  - name: social-data
    description: Deletes the data of social_data that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, social_data, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: social_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 20 * * *", timezone: UTC, slug: expire-social-data-daily}

  - name: analysis-results
    description: Moves old rows of analysis_results to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, analysis_results, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: analysis_results, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 1 * * *", timezone: UTC, slug: hot-to-warm-analysis-results-daily}

  - name: analysis-results
    description: Moves old rows of analysis_results from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, analysis_results, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: analysis_results, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 17 * * *", timezone: UTC, slug: warm-to-cold-analysis-results-daily}

  - name: analysis-results
    description: Deletes the data of analysis_results that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, analysis_results, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: analysis_results, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 20 * * *", timezone: UTC, slug: expire-analysis-results-daily}

  - name: user-data
    description: Moves old rows of user_data to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, user_data, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: user_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 2 * * *", timezone: UTC, slug: hot-to-warm-user-data-daily}

  - name: user-data
    description: Moves old rows of user_data from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, user_data, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: user_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 17 * * *", timezone: UTC, slug: warm-to-cold-user-data-daily}

  - name: user-data
    description: Deletes the data of user_data that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, user_data, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: user_data, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 20 * * *", timezone: UTC, slug: expire-user-data-daily}

  - name: audit-logs
    description: Moves old rows of audit_logs to the warm tier, including rows that arrived after their time range had been moved.
    tags: [tiering, lifecycle, hot-to-warm, audit_logs, start-here]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: {data_class: audit_logs, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 2 * * *", timezone: UTC, slug: hot-to-warm-audit-logs-daily}

  - name: audit-logs
    description: Moves old rows of audit_logs from the database to Parquet files on S3.
    tags: [tiering, lifecycle, warm-to-cold, audit_logs, start-here]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: {data_class: audit_logs, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 17 * * *", timezone: UTC, slug: warm-to-cold-audit-logs-daily}

  - name: audit-logs
    description: Deletes the data of audit_logs that is older than its retention period, unless a legal hold protects it.
    tags: [tiering, lifecycle, expire, audit_logs, deletes-data]
    entrypoint: flows.lifecycle.expire
    parameters: {data_class: audit_logs, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 20 * * *", timezone: UTC, slug: expire-audit-logs-daily}

  - name: all
    description: Moves old S3 objects to the cheaper storage class that the policy file sets for their age.
    tags: [tiering, lifecycle, archive]
    entrypoint: flows.lifecycle.archive
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 19 * * *", timezone: UTC, slug: archive-all-daily}

  - name: all
    description: Reports which objects S3 has finished restoring from Deep Archive. To request a restore, pass a dataset.
    tags: [tiering, lifecycle, restores]
    entrypoint: flows.restores.rehydrate_objects
    parameters: {dataset: null, begin: null, end: null, prefix: '', days: 7, speed: Standard, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "*/15 * * * *", timezone: UTC, slug: restores-all-quarter-hourly}

  - name: all
    description: Permanently deletes the old copies that are no longer kept for undo, and anything that crashed runs left.
    tags: [tiering, lifecycle, sweep, deletes-data]
    entrypoint: flows.sweep.sweep
    parameters: {at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 21 * * *", timezone: UTC, slug: sweep-all-daily}

  - name: all
    description: Makes Tiering's records, the databases and S3 consistent. Run it when a restore or failover is complete.
    tags: [tiering, recovery, reconcile]
    entrypoint: flows.reconcile.reconcile
    parameters: {at: null, dry_run: false, accept_loss: false, unattended: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: all
    description: Makes frequently read data move later and rarely read data move earlier, within the policy's limits.
    tags: [tiering, lifecycle, placement]
    entrypoint: flows.placement.placement
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "15 * * * *", timezone: UTC, slug: placement-all-hourly}

  - name: all
    description: Combines small Parquet files on S3, so that Iceberg readers have fewer files to open.
    tags: [tiering, lifecycle, compact]
    entrypoint: flows.compact.compact
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 22 * * 6", timezone: UTC, slug: compact-all-weekly}

  - name: all
    description: Checks the data files on S3, and repairs missing or damaged files. Each run reads a limited amount.
    tags: [tiering, recovery, scrub]
    entrypoint: flows.scrub.scrub
    parameters: {dataset: null, budget_gib: 10, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 23 * * *", timezone: UTC, slug: scrub-all-daily}

  - name: range
    description: Temporarily caches rows from S3 in the database for faster reads. Set the range with `begin` and `end`.
    tags: [tiering, lifecycle, rehydrate]
    entrypoint: flows.rehydrate.rehydrate
    parameters: {dataset: market_bars, begin: '2000-01-01T00:00:00Z', end: '2000-01-02T00:00:00Z', keep_for: 7d, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: postgresql-full
    description: Takes a full base backup of PostgreSQL, and verifies it by a test restore.
    tags: [tiering, backup, postgresql, start-here]
    entrypoint: flows.backup.backup
    parameters: {store: postgresql, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 2 * * *", timezone: UTC, slug: backup-postgresql-full-daily}

  - name: postgresql-incremental
    description: Takes an incremental backup of PostgreSQL, and verifies it by a test restore.
    tags: [tiering, backup, postgresql]
    entrypoint: flows.backup.backup
    parameters: {store: postgresql, kind: incremental, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 0,4,8,12,16,20 * * *", timezone: UTC, slug: backup-postgresql-incremental-four-hourly}

  - name: mongodb-full
    description: Takes a consistent dump of MongoDB, and verifies it by a test restore.
    tags: [tiering, backup, mongodb, start-here]
    entrypoint: flows.backup.backup
    parameters: {store: mongodb, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 3 * * *", timezone: UTC, slug: backup-mongodb-full-daily}

  - name: redis-full
    description: Takes an RDB snapshot of every Redis master with the slot map, and verifies it by a test restore.
    tags: [tiering, backup, redis]
    entrypoint: flows.backup.backup
    parameters: {store: redis, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 0,6,12,18 * * *", timezone: UTC, slug: backup-redis-full-six-hourly}

  - name: redis-aof
    description: Takes a consistent copy of every Redis master's append-only files, and verifies it by a test restore.
    tags: [tiering, backup, redis]
    entrypoint: flows.backup.backup
    parameters: {store: redis, kind: aof, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 4 * * *", timezone: UTC, slug: backup-redis-aof-daily}

  - name: application-data-full
    description: Takes a snapshot of the application's files, and verifies it by a test restore.
    tags: [tiering, backup, application_data]
    entrypoint: flows.backup.backup
    parameters: {store: application_data, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 * * * *", timezone: UTC, slug: backup-application-data-full-hourly}

  - name: configuration-full
    description: Takes a snapshot of the project's configuration, and verifies it by a test restore.
    tags: [tiering, backup, configuration]
    entrypoint: flows.backup.backup
    parameters: {store: configuration, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 1 * * *", timezone: UTC, slug: backup-configuration-full-daily}

  - name: configuration-on-change
    description: Takes and verifies a snapshot of the project's configuration if anything has changed.
    tags: [tiering, backup, configuration]
    entrypoint: flows.backup.backup
    parameters: {store: configuration, kind: full, source: null, proof: true, if_changed: true, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "5-59/10 * * * *", timezone: UTC, slug: backup-configuration-on-change}

  - name: lake-full
    description: Takes a backup of the S3 buckets for moved rows and files (only new objects are copied), and verifies it by a test restore.
    tags: [tiering, backup, lake, start-here]
    entrypoint: flows.backup.backup
    parameters: {store: lake, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 * * * *", timezone: UTC, slug: backup-lake-full-hourly}

  - name: all
    description: Deletes the backups, WAL and oplog that are past their retention, and reports the reasons.
    tags: [tiering, backup, retention, deletes-data]
    entrypoint: flows.backup.backup_retention
    parameters: {at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "45 5 * * *", timezone: UTC, slug: backup-retention-all-daily}

  - name: all
    description: Checks the WAL and oplog archives for gaps and lag, and checks that the monitor is running. The flow also starts automatically when a new gap appears.
    tags: [tiering, backup, log]
    entrypoint: flows.backup.log_gaps
    parameters: {at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "55 * * * *", timezone: UTC, slug: log-gaps-all-minutely}

  - name: on-demand
    description: Recovers to a point in time, and can replace production data. Waits for your approval before it writes.
    tags: [tiering, recovery]
    entrypoint: flows.drill.recover
    parameters: {to: latest, into: {}, timeline: null, incident: complete_outage, cluster: '', stores: null, check: null, directory: recovered, sessions: false}
    work_pool: *work_pool
    concurrency_limit: null
    schedules: []

  - name: on-demand
    description: Gets rows back after a mistaken DELETE, UPDATE or DROP. Waits for your approval before it writes.
    tags: [tiering, recovery]
    entrypoint: flows.repair.repair
    parameters: {table: '', to: null, replace: false, columns: null, into: '', collection: false, reason: '', insert_missing: false, fire: null, suppress: null, same_rows: false, keep_hours: null}
    work_pool: *work_pool
    concurrency_limit: null
    schedules: []

  - name: tier-1
    description: Tests the recovery of recovery group 1 on temporary servers, and measures RTO and RPO.
    tags: [tiering, recovery, drill, start-here]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 1, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 6 * * 0", timezone: UTC, slug: dr-drill-tier-1-weekly}

  - name: tier-2
    description: Tests the recovery of recovery group 2 on temporary servers, and measures RTO and RPO.
    tags: [tiering, recovery, drill, start-here]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 2, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 6 * * 0", timezone: UTC, slug: dr-drill-tier-2-weekly}

  - name: tier-3
    description: Tests the recovery of recovery group 3 on temporary servers, and measures RTO and RPO.
    tags: [tiering, recovery, drill, start-here]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 3, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 7 * * 0", timezone: UTC, slug: dr-drill-tier-3-weekly}

  - name: all
    description: Shows the replication status of all regions. The monitor starts it when a replica lags or catches up.
    tags: [tiering, regions]
    entrypoint: flows.regions.replication
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: on-demand
    description: Makes another region the primary, after an outage or as a planned switchover. Waits for your approval.
    tags: [tiering, regions, recovery]
    entrypoint: flows.regions.failover
    parameters: {to: us-west-2}
    work_pool: *work_pool
    concurrency_limit: null
    schedules: []

  - name: on-demand
    description: Switches back to the original primary region without data loss. Waits for your approval.
    tags: [tiering, regions, recovery]
    entrypoint: flows.regions.failback
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: null
    schedules: []

  - name: monthly
    description: Tests a failover while production keeps running. The run fails if a replica cannot be promoted in time.
    tags: [tiering, regions, drill]
    entrypoint: flows.regions.region_drill
    parameters: {at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 8 1 * *", timezone: UTC, slug: region-drill-monthly}

  - name: redis
    description: Adds or removes a Redis Cluster node according to the load. Runs every minute if `auto_scaling` in the policy file enables it.
    tags: [tiering, cache, scaling]
    entrypoint: flows.scaling.autoscale
    parameters: {at: null, store: redis}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: postgresql
    description: Adds or removes a PostgreSQL replica according to the load. Runs every minute if `auto_scaling` in the policy file enables it.
    tags: [tiering, hot, scaling]
    entrypoint: flows.scaling.autoscale
    parameters: {at: null, store: postgresql}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: pre-market
    description: Caches yesterday's prices, the indicators, the news and each user's lists before the market opens.
    tags: [tiering, cache, warming, tradingagents]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: pre-market, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 8 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-pre-market-cn, parameters: {market: CN}}
      - {cron: "0 8 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-pre-market-hk, parameters: {market: HK}}
      - {cron: "0 8 * * 1-5", timezone: America/New_York, slug: warm-cache-pre-market-us, parameters: {market: US}}

  - name: refresh-active
    description: Refreshes the cache for the stocks that users hold, watch or read when the market opens.
    tags: [tiering, cache, warming, tradingagents]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: refresh-active, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 9 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-refresh-active-cn, parameters: {market: CN}}
      - {cron: "30 9 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-refresh-active-hk, parameters: {market: HK}}
      - {cron: "30 9 * * 1-5", timezone: America/New_York, slug: warm-cache-refresh-active-us, parameters: {market: US}}

  - name: refresh-popular
    description: At noon, refreshes the cached data of popular symbols.
    tags: [tiering, cache, warming, tradingagents]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: refresh-popular, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 12 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-refresh-popular-cn, parameters: {market: CN}}
      - {cron: "0 12 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-refresh-popular-hk, parameters: {market: HK}}
      - {cron: "0 12 * * 1-5", timezone: America/New_York, slug: warm-cache-refresh-popular-us, parameters: {market: US}}

  - name: cache-summaries
    description: Caches market summaries, the day's prices and sentiment data after the market closes.
    tags: [tiering, cache, warming, tradingagents]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: cache-summaries, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 16 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-cache-summaries-cn, parameters: {market: CN}}
      - {cron: "30 16 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-cache-summaries-hk, parameters: {market: HK}}
      - {cron: "30 16 * * 1-5", timezone: America/New_York, slug: warm-cache-cache-summaries-us, parameters: {market: US}}

  - name: predicted
    description: Loads the Redis cache with the keys that are predicted to be read in the next ten minutes.
    tags: [tiering, cache, warming, tradingagents, preload]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: predicted, market: CN, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "*/10 8-16 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-predicted-cn, parameters: {market: CN}}

  - name: reads
    description: Moves the log of your applications' reads from Redis to S3, where it is used to predict future reads.
    tags: [tiering, cache, preload]
    entrypoint: flows.preload.collect_reads
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "25 * * * *", timezone: UTC, slug: collect-reads-hourly}

  - name: desk
    description: Trains the model that predicts which cache keys will be read. It is used only if it beats simple rules.
    tags: [tiering, cache, preload, tradingagents]
    entrypoint: flows.preload.train_preload
    parameters: {market: CN, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "45 18 * * *", timezone: UTC, slug: train-preload-desk-nightly}

  - name: survey
    description: Lists the collections of TradingAgents-CN, where they would be copied, and their invalid documents.
    tags: [tiering, adopt, tradingagents]
    entrypoint: flows.adopt.adopt
    parameters: {step: survey}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: copy
    description: Copies missing and changed data from TradingAgents-CN into Tiering, and verifies the whole copy.
    tags: [tiering, adopt, tradingagents]
    entrypoint: flows.adopt.adopt
    parameters: {step: copy}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: follow
    description: Copies the documents that TradingAgents-CN has written since the last run.
    tags: [tiering, adopt, tradingagents]
    entrypoint: flows.adopt.adopt
    parameters: {step: follow}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: verify
    description: Compares the database of TradingAgents-CN with Tiering's copy, in every tier.
    tags: [tiering, adopt, tradingagents]
    entrypoint: flows.adopt.adopt
    parameters: {step: verify}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: all
    description: Moves old documents out of the MongoDB of TradingAgents-CN. Run `tiering gateway trim` once to enable it.
    tags: [tiering, gateway, tradingagents]
    entrypoint: flows.gateway.trim
    parameters: {at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "37 19 * * *", timezone: UTC, slug: trim-all-daily}

# Checksums of the generated values, by which your edits are recognised. Leave them as they are.
generated:
  flows.lifecycle.hot_to_warm/market-data: 60db72 4915d7 34d669 dda446 809c68 f4534a
  flows.lifecycle.compress/market-data: 1982a6 f6de23 34d669 dda446 809c68 b47032
  flows.lifecycle.warm_to_cold/market-data: 570f7a 36bfaa 34d669 dda446 809c68 be50ec
  flows.lifecycle.expire/market-data: 3da7b1 756c3a 34d669 dda446 809c68 121db7
  flows.lifecycle.hot_to_warm/news-data: 51a95e aa4cdc ab37ed dda446 809c68 a895a9
  flows.lifecycle.warm_to_cold/news-data: 7461cd 6cc873 ab37ed dda446 809c68 d28251
  flows.lifecycle.expire/news-data: a72449 019080 ab37ed dda446 809c68 b9ba8a
  flows.lifecycle.hot_to_warm/social-data: b23f82 10793a 24ea1d dda446 809c68 7f47b7
  flows.lifecycle.warm_to_cold/social-data: e7e9f2 872784 24ea1d dda446 809c68 3a4848
  flows.lifecycle.expire/social-data: 1e5eab c7f67e 24ea1d dda446 809c68 e02c83
  flows.lifecycle.hot_to_warm/analysis-results: 156a52 363149 f62829 dda446 809c68 b24944
  flows.lifecycle.warm_to_cold/analysis-results: 5f2bd1 453fc6 f62829 dda446 809c68 363561
  flows.lifecycle.expire/analysis-results: 2631f4 41081c f62829 dda446 809c68 fa7ddd
  flows.lifecycle.hot_to_warm/user-data: b40d55 0213ed 2ff000 dda446 809c68 5803d3
  flows.lifecycle.warm_to_cold/user-data: e175d4 b442f7 2ff000 dda446 809c68 ae5f62
  flows.lifecycle.expire/user-data: 7ecd1b b8a02f 2ff000 dda446 809c68 044a8f
  flows.lifecycle.hot_to_warm/audit-logs: 67f6d9 cf8220 b0962c dda446 809c68 036340
  flows.lifecycle.warm_to_cold/audit-logs: b41830 40d186 b0962c dda446 809c68 4c41f3
  flows.lifecycle.expire/audit-logs: 0eeb26 d95fbe b0962c dda446 809c68 bc2d62
  flows.lifecycle.archive/all: abcbb4 df672d 40bf61 dda446 809c68 60150a
  flows.restores.rehydrate_objects/all: 44e078 b7069b efa899 dda446 809c68 be47f8
  flows.sweep.sweep/all: 0821c9 a49703 054430 dda446 809c68 44f361
  flows.reconcile.reconcile/all: d1425d ca09ee f43ab7 dda446 809c68 4f53cd
  flows.placement.placement/all: 430f72 10f39c 40bf61 dda446 809c68 2d9874
  flows.compact.compact/all: 9f0819 23c46e 40bf61 dda446 809c68 19261f
  flows.scrub.scrub/all: 219427 dca058 72a0dc dda446 809c68 c95768
  flows.rehydrate.rehydrate/range: ed4a3f 9bcdf9 4c2088 dda446 809c68 4f53cd
  flows.backup.backup/postgresql-full: cab783 af6147 3c4330 dda446 809c68 fc14fc
  flows.backup.backup/postgresql-incremental: 090c15 8e9d66 974e0e dda446 809c68 fc9a42
  flows.backup.backup/mongodb-full: 2bcf66 6e3568 4fae81 dda446 809c68 ffd469
  flows.backup.backup/redis-full: 907878 33d3ca 2c7cef dda446 809c68 293b05
  flows.backup.backup/redis-aof: 9b2bce 33d3ca 1caa65 dda446 809c68 2496b9
  flows.backup.backup/application-data-full: 418b70 9a2dcf 8d7ee5 dda446 809c68 781435
  flows.backup.backup/configuration-full: af7395 6a801c 0e2492 dda446 809c68 731dd7
  flows.backup.backup/configuration-on-change: 41133b 6a801c 761fc5 dda446 809c68 c94f72
  flows.backup.backup/lake-full: 6972cc e15cef 27b4b5 dda446 809c68 f911b0
  flows.backup.backup_retention/all: f38769 77875d 054430 dda446 809c68 373126
  flows.backup.log_gaps/all: 86c8fc a84cd4 9bff0c dda446 809c68 c18bd3
  flows.drill.recover/on-demand: 73977b 886549 b496a8 dda446 74234e 4f53cd
  flows.repair.repair/on-demand: 88a94a 886549 734c99 dda446 74234e 4f53cd
  flows.drill.dr_drill/tier-1: 80b1fd 4e494b 8e3e35 dda446 809c68 ca9715
  flows.drill.dr_drill/tier-2: f362cf 4e494b 225a2a dda446 809c68 12b844
  flows.drill.dr_drill/tier-3: 35fdd2 4e494b 85dcc0 dda446 809c68 1f841c
  flows.regions.replication/all: 4f0c44 228ec8 44136f dda446 809c68 4f53cd
  flows.regions.failover/on-demand: 9e9c0c fedb39 53dd7a dda446 74234e 4f53cd
  flows.regions.failback/on-demand: 145ecc fedb39 44136f dda446 74234e 4f53cd
  flows.regions.region_drill/monthly: cb4ae2 007ab0 9bff0c dda446 809c68 8b1257
  flows.scaling.autoscale/redis: 541349 a6fff1 f402da dda446 809c68 4f53cd
  flows.scaling.autoscale/postgresql: 0b9a7d f894ba 80e14e dda446 809c68 4f53cd
  flows.warming.warm_cache/pre-market: 34d731 248f9b 8d7ac5 dda446 809c68 9b3ca0
  flows.warming.warm_cache/refresh-active: 8ebf56 248f9b 75c9e8 dda446 809c68 36bd22
  flows.warming.warm_cache/refresh-popular: 9a50fa 248f9b 375355 dda446 809c68 ec269d
  flows.warming.warm_cache/cache-summaries: 6fa6a7 248f9b 686781 dda446 809c68 a21f65
  flows.warming.warm_cache/predicted: 6539df 412e25 360829 dda446 809c68 7d0ce4
  flows.preload.collect_reads/reads: 51d961 624703 44136f dda446 809c68 6d4a6c
  flows.preload.train_preload/desk: dee592 b5330e bacc14 dda446 809c68 cd5f79
  flows.adopt.adopt/survey: 5f61e2 3ee218 11d650 dda446 809c68 4f53cd
  flows.adopt.adopt/copy: 642831 3ee218 106708 dda446 809c68 4f53cd
  flows.adopt.adopt/follow: 31c99a 3ee218 8941e0 dda446 809c68 4f53cd
  flows.adopt.adopt/verify: 2ffabe 3ee218 cf40df dda446 809c68 4f53cd
  flows.gateway.trim/all: 0f2547 21c133 9bff0c dda446 809c68 77804b
