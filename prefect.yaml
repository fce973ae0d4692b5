# Deployments of the flows. `make up` applies it; `prefect --no-prompt deploy --all` does by hand.
# Prefect ignores a key that it does not know: tests/deployments/test_prefect_yaml.py does not.
# One deployment per data class and transition that its policy has (deployments/policies.yaml); `all` are for all classes.
name: tiering
prefect-version: 3.8.8

definitions:
  # UTC, as ages and units are. In the order of a day: what leaves the hot tier, then (after the Chinese markets' close,
  # while the night there is long) what reads much, then what expires, then the sweep. No two classes begin at once.
  # No `active` key: what was paused in the UI stays paused when this is applied again.
  timezone: &timezone UTC
  work_pool: &work_pool
    name: local
    job_variables:
      # The library's log lines with the run's; a beat every 30 s, which deployments/automations.yaml listens for; and
      # Arrow's memory from the system, which takes it back: its own pool keeps 30 MB of every run.
      env:
        PREFECT_LOGGING_EXTRA_LOGGERS: tiering
        PREFECT_FLOWS_HEARTBEAT_FREQUENCY: "30"
        ARROW_DEFAULT_MEMORY_POOL: system
  # A second run of a deployment waits for the first; what it then finds done it leaves alone.
  one_at_a_time: &one_at_a_time {limit: 1, collision_strategy: ENQUEUE}
  market_data: &market_data {data_class: market_data, dataset: null, at: null, dry_run: false}
  news_data: &news_data {data_class: news_data, dataset: null, at: null, dry_run: false}
  social_data: &social_data {data_class: social_data, dataset: null, at: null, dry_run: false}
  analysis_results: &analysis_results {data_class: analysis_results, dataset: null, at: null, dry_run: false}
  user_data: &user_data {data_class: user_data, dataset: null, at: null, dry_run: false}
  audit_logs: &audit_logs {data_class: audit_logs, dataset: null, at: null, dry_run: false}

deployments:
  - name: market-data
    description: Hands bars, indicators and statements older than their hot age over to the warm tier; merges late rows.
    tags: [lifecycle, market_data]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *market_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 10 * * *", timezone: *timezone, slug: hot-to-warm-market-data-daily}

  - name: market-data
    description: Compresses warm market data past its compression age, in place.
    tags: [lifecycle, market_data]
    entrypoint: flows.lifecycle.compress
    parameters: *market_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 12 * * *", timezone: *timezone, slug: compress-market-data-daily}

  - name: market-data
    description: Exports warm market data past its warm age to the lake as Parquet in Iceberg tables.
    tags: [lifecycle, market_data]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *market_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 17 * * *", timezone: *timezone, slug: warm-to-cold-market-data-nightly}

  - name: market-data
    description: Lets market data past its retention go, unless a legal hold keeps it.
    tags: [lifecycle, market_data]
    entrypoint: flows.lifecycle.expire
    parameters: *market_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 20 * * *", timezone: *timezone, slug: expire-market-data-daily}

  - name: all
    description: Gives files and the oldest lake objects the storage class that their age asks for.
    tags: [lifecycle, archive]
    entrypoint: flows.lifecycle.archive
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 19 * * *", timezone: *timezone, slug: archive-all-daily}

  - name: all
    description: Looks at the restores of archived objects and tells which can be read; give it a dataset to ask for more.
    tags: [lifecycle, restores]
    entrypoint: flows.restores.rehydrate_objects
    parameters: {dataset: null, begin: null, end: null, prefix: "", days: 7, speed: Standard, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "*/15 * * * *", timezone: *timezone, slug: restores-all-quarter-hourly}

  - name: news-data
    description: Hands articles of days past over to the warm tier; merges those that came or changed late.
    tags: [lifecycle, news_data]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *news_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 */6 * * *", timezone: *timezone, slug: hot-to-warm-news-data-six-hourly}

  - name: news-data
    description: Exports news past the warm age to the lake as Parquet in Iceberg tables.
    tags: [lifecycle, news_data]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *news_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 17 * * *", timezone: *timezone, slug: warm-to-cold-news-data-daily}

  - name: news-data
    description: Lets news past the retention go, unless a legal hold keeps it.
    tags: [lifecycle, news_data]
    entrypoint: flows.lifecycle.expire
    parameters: *news_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 20 * * *", timezone: *timezone, slug: expire-news-data-daily}

  - name: social-data
    description: Hands posts over to the warm tier when their four hot hours are over; merges late ones.
    tags: [lifecycle, social_data]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *social_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 * * * *", timezone: *timezone, slug: hot-to-warm-social-data-hourly}

  - name: social-data
    description: Exports posts and their sentiment past the warm age to the lake as Parquet in Iceberg tables.
    tags: [lifecycle, social_data]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *social_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 17 * * *", timezone: *timezone, slug: warm-to-cold-social-data-daily}

  - name: social-data
    description: Lets posts and their sentiment past the retention go, unless a legal hold keeps it.
    tags: [lifecycle, social_data]
    entrypoint: flows.lifecycle.expire
    parameters: *social_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "20 20 * * *", timezone: *timezone, slug: expire-social-data-daily}

  - name: analysis-results
    description: Hands sessions, results, reports and signals past their hot week over to the warm tier.
    tags: [lifecycle, analysis_results]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *analysis_results
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 1 * * *", timezone: *timezone, slug: hot-to-warm-analysis-results-daily}

  - name: analysis-results
    description: Exports analysis past the warm age to the lake as Parquet in Iceberg tables.
    tags: [lifecycle, analysis_results]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *analysis_results
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 17 * * *", timezone: *timezone, slug: warm-to-cold-analysis-results-daily}

  - name: analysis-results
    description: Lets analysis and its files past their retention go, unless a legal hold keeps them.
    tags: [lifecycle, analysis_results]
    entrypoint: flows.lifecycle.expire
    parameters: *analysis_results
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 20 * * *", timezone: *timezone, slug: expire-analysis-results-daily}

  - name: user-data
    description: Hands user activity past its hot month over to the warm tier; state tables never move.
    tags: [lifecycle, user_data]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *user_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "10 2 * * *", timezone: *timezone, slug: hot-to-warm-user-data-daily}

  - name: user-data
    description: Exports user activity past the warm age to the lake as Parquet in Iceberg tables.
    tags: [lifecycle, user_data]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *user_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 17 * * *", timezone: *timezone, slug: warm-to-cold-user-data-daily}

  - name: user-data
    description: Lets user activity past the retention go, unless a legal hold keeps it.
    tags: [lifecycle, user_data]
    entrypoint: flows.lifecycle.expire
    parameters: *user_data
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "40 20 * * *", timezone: *timezone, slug: expire-user-data-daily}

  - name: audit-logs
    description: Hands the audit log of days past over to the warm tier; merges late rows.
    tags: [lifecycle, audit_logs]
    entrypoint: flows.lifecycle.hot_to_warm
    parameters: *audit_logs
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 2 * * *", timezone: *timezone, slug: hot-to-warm-audit-logs-daily}

  - name: audit-logs
    description: Exports the audit log past the warm age to the lake as Parquet in Iceberg tables, under object lock.
    tags: [lifecycle, audit_logs]
    entrypoint: flows.lifecycle.warm_to_cold
    parameters: *audit_logs
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 17 * * *", timezone: *timezone, slug: warm-to-cold-audit-logs-daily}

  - name: audit-logs
    description: Lets the audit log past the retention go, unless a legal hold keeps it.
    tags: [lifecycle, audit_logs]
    entrypoint: flows.lifecycle.expire
    parameters: *audit_logs
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "50 20 * * *", timezone: *timezone, slug: expire-audit-logs-daily}

  - name: all
    description: Destroys superseded copies after their undo window, and what crashed runs left behind.
    tags: [lifecycle, sweep]
    entrypoint: flows.sweep.sweep
    parameters: {at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 21 * * *", timezone: *timezone, slug: sweep-all-daily}

  - name: all
    description: Pins what is read much to its tier for longer and lets what is not go sooner, inside the policy's bounds.
    tags: [lifecycle, placement]
    entrypoint: flows.placement.placement
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "15 * * * *", timezone: *timezone, slug: placement-all-hourly}

  - name: reads
    description: Moves the log of what applications read through tiering.access from Redis to S3.
    tags: [cache, preload]
    entrypoint: flows.preload.collect_reads
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "25 * * * *", timezone: *timezone, slug: collect-reads-hourly}

  - name: desk
    description: Learns from the log of reads what the desk reads next; deploys the model only if it beats simple rules.
    tags: [cache, preload]
    entrypoint: flows.preload.train_preload
    parameters: {market: CN, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "45 18 * * *", timezone: *timezone, slug: train-preload-desk-nightly}

  - name: redis
    description: Gives the Redis Cluster a node more or less; each minute if the policy file has auto_scaling (docs/guides/scaling.md).
    tags: [cache, scaling]
    entrypoint: flows.scaling.autoscale
    parameters: {at: null, store: redis}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: postgresql
    description: Gives PostgreSQL a replica more or less; each minute if the policy file has auto_scaling (docs/guides/scaling.md).
    tags: [hot, scaling]
    entrypoint: flows.scaling.autoscale
    parameters: {at: null, store: postgresql}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: range
    description: Brings the cold rows of a range back into the warm tier as read copies, for a while; give it the range.
    tags: [lifecycle, rehydrate]
    entrypoint: flows.rehydrate.rehydrate
    parameters:
      {dataset: market_bars, begin: "2000-01-01T00:00:00Z", end: "2000-01-02T00:00:00Z", keep_for: 7d, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: all
    description: Joins small files of the lake, so that those who read it through Iceberg open fewer.
    tags: [lifecycle, compact]
    entrypoint: flows.compact.compact
    parameters: {data_class: null, dataset: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 22 * * 6", timezone: *timezone, slug: compact-all-weekly}

  # The platform that TIERING_PLATFORM_URL names. By hand; whoever wants to follow it by schedule adds one in the UI.
  - name: survey
    description: Says what is in the database of TradingAgents-CN, what becomes of it and what is wrong with it; writes nothing.
    tags: [adopt]
    entrypoint: flows.adopt.adopt
    parameters: {step: survey}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: copy
    description: Copies the histories of TradingAgents-CN that are missing here or were changed there, and compares all of them.
    tags: [adopt]
    entrypoint: flows.adopt.adopt
    parameters: {step: copy}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: follow
    description: Brings what TradingAgents-CN wrote since the last round; give it a schedule to keep up.
    tags: [adopt]
    entrypoint: flows.adopt.adopt
    parameters: {step: follow}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: verify
    description: Compares the database of TradingAgents-CN with the datasets, in every tier.
    tags: [adopt]
    entrypoint: flows.adopt.adopt
    parameters: {step: verify}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  # The cache, at the hours of tiering/access/plan/warming.py in each exchange's own time; a holiday's run ends at once.
  - name: pre-market
    description: Loads what desks open with, yesterday's bars, indicators, the morning's news, each user's own lists.
    tags: [cache, warming]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: pre-market, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 8 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-pre-market-cn, parameters: {market: CN}}
      - {cron: "0 8 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-pre-market-hk, parameters: {market: HK}}
      - {cron: "0 8 * * 1-5", timezone: America/New_York, slug: warm-cache-pre-market-us, parameters: {market: US}}

  - name: predicted
    description: Loads what the model of pre-loading expects to be read in the next ten minutes, and nothing else.
    tags: [cache, warming, preload]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: predicted, market: CN, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "*/10 8-16 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-predicted-cn, parameters: {market: CN}}

  - name: refresh-active
    description: Renews prices, quotes, volumes and indicators of symbols that users hold, wait for or read, as trading begins.
    tags: [cache, warming]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: refresh-active, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 9 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-refresh-active-cn, parameters: {market: CN}}
      - {cron: "30 9 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-refresh-active-hk, parameters: {market: HK}}
      - {cron: "30 9 * * 1-5", timezone: America/New_York, slug: warm-cache-refresh-active-us, parameters: {market: US}}

  - name: refresh-popular
    description: Renews at noon all that is read of popular symbols.
    tags: [cache, warming]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: refresh-popular, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 12 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-refresh-popular-cn, parameters: {market: CN}}
      - {cron: "0 12 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-refresh-popular-hk, parameters: {market: HK}}
      - {cron: "0 12 * * 1-5", timezone: America/New_York, slug: warm-cache-refresh-popular-us, parameters: {market: US}}

  - name: cache-summaries
    description: Loads after the close what reports are made of, the market's summaries, the day's bars, sentiment.
    tags: [cache, warming]
    entrypoint: flows.warming.warm_cache
    parameters: {mode: cache-summaries, market: null, at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 16 * * 1-5", timezone: Asia/Shanghai, slug: warm-cache-cache-summaries-cn, parameters: {market: CN}}
      - {cron: "30 16 * * 1-5", timezone: Asia/Hong_Kong, slug: warm-cache-cache-summaries-hk, parameters: {market: HK}}
      - {cron: "30 16 * * 1-5", timezone: America/New_York, slug: warm-cache-cache-summaries-us, parameters: {market: US}}

  - name: tier-1
    description: Brings PostgreSQL, Redis and the trading API back from the backups alone, beside the primary; measures RTO and RPO, tells the truth.
    tags: [recovery, drill]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 1, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 6 * * 0", timezone: *timezone, slug: dr-drill-tier-1-weekly}

  - name: tier-2
    description: Brings MongoDB, the analytics API and the user interface back from the backups alone, beside the primary; measures RTO and RPO, tells the truth.
    tags: [recovery, drill]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 2, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 6 * * 0", timezone: *timezone, slug: dr-drill-tier-2-weekly}

  - name: tier-3
    description: Brings reports, batch jobs and the archive back from the backups alone, beside the primary; measures RTO and RPO, tells the truth.
    tags: [recovery, drill]
    entrypoint: flows.drill.dr_drill
    parameters: {tier: 3, incident: complete_outage, seed: null, at: null, check: null, quick: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 7 * * 0", timezone: *timezone, slug: dr-drill-tier-3-weekly}

  - name: on-demand
    description: Brings stores back for good, to one moment; waits for a person's approval here in the UI before it writes.
    tags: [recovery]
    entrypoint: flows.drill.recover
    parameters: {to: latest, into: {}}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: all
    description: Shows what the copies in other regions are good for. The monitor looks each minute, and starts it when one falls behind or has caught up.
    tags: [regions]
    entrypoint: flows.regions.replication
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: on-demand
    description: Lets another region take writes, after the primary was lost or as planned; waits for a person's approval here in the UI.
    tags: [regions, recovery]
    entrypoint: flows.regions.failover
    parameters: {to: us-west-2}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: on-demand
    description: Lets the policy's primary take writes again, without loss; waits for a person's approval here in the UI.
    tags: [regions, recovery]
    entrypoint: flows.regions.failback
    parameters: {}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules: []

  - name: monthly
    description: Drills the failover to another region, while the primary goes on; fails when a copy could not take over in time.
    tags: [regions, drill]
    entrypoint: flows.regions.region_drill
    parameters: {at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 8 1 * *", timezone: *timezone, slug: region-drill-monthly}

  # Backups, at the times of `backup_strategy:` in deployments/policies.yaml; a test compares.
  - name: postgresql-full
    description: Backs PostgreSQL up in full and proves it by restoring it and starting a server on it.
    tags: [backup, postgresql]
    entrypoint: flows.backup.backup
    parameters: {store: postgresql, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 2 * * *", timezone: *timezone, slug: backup-postgresql-full-daily}

  - name: postgresql-incremental
    description: Backs up what changed in PostgreSQL since the last full backup, and proves the chain.
    tags: [backup, postgresql]
    entrypoint: flows.backup.backup
    parameters: {store: postgresql, kind: incremental, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 0,4,8,12,16,20 * * *", timezone: *timezone, slug: backup-postgresql-incremental-four-hourly}

  - name: mongodb-full
    description: Dumps MongoDB at one moment and proves it by restoring it.
    tags: [backup, mongodb]
    entrypoint: flows.backup.backup
    parameters: {store: mongodb, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 3 * * *", timezone: *timezone, slug: backup-mongodb-full-daily}

  - name: redis-full
    description: Takes a snapshot of every Redis master with the map of slots, and proves it by loading it.
    tags: [backup, redis]
    entrypoint: flows.backup.backup
    parameters: {store: redis, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 0,6,12,18 * * *", timezone: *timezone, slug: backup-redis-full-six-hourly}

  - name: redis-aof
    description: Copies the append-only files of every Redis master, held still meanwhile, and proves them by loading.
    tags: [backup, redis]
    entrypoint: flows.backup.backup
    parameters: {store: redis, kind: aof, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 4 * * *", timezone: *timezone, slug: backup-redis-aof-daily}

  - name: application-data-full
    description: Takes a snapshot of the application's files, and proves it by bringing it back.
    tags: [backup, application_data]
    entrypoint: flows.backup.backup
    parameters: {store: application_data, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 * * * *", timezone: *timezone, slug: backup-application-data-full-hourly}

  - name: configuration-full
    description: Takes a snapshot of every configuration the project owns, and proves it by bringing it back.
    tags: [backup, configuration]
    entrypoint: flows.backup.backup
    parameters: {store: configuration, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "30 1 * * *", timezone: *timezone, slug: backup-configuration-full-daily}

  - name: configuration-on-change
    description: Looks every ten minutes whether any configuration changed, and takes and proves a snapshot if so.
    tags: [backup, configuration]
    entrypoint: flows.backup.backup
    parameters: {store: configuration, kind: full, source: null, proof: true, if_changed: true, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "5-59/10 * * * *", timezone: *timezone, slug: backup-configuration-on-change}

  - name: lake-full
    description: Takes an inventory of the lake's and the files' buckets, copies what is new, and proves it.
    tags: [backup, lake]
    entrypoint: flows.backup.backup
    parameters: {store: lake, kind: full, source: null, proof: true, if_changed: false, at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "0 * * * *", timezone: *timezone, slug: backup-lake-full-hourly}

  - name: all
    description: Lets go the backups and the log that the owner's strategy no longer keeps; says why for every backup.
    tags: [backup, retention]
    entrypoint: flows.backup.backup_retention
    parameters: {at: null, dry_run: false}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      - {cron: "45 5 * * *", timezone: *timezone, slug: backup-retention-all-daily}

  - name: all
    description: Looks whether the logs of PostgreSQL and MongoDB are whole in the bucket and keep up; alarms. The resident process looks each minute, and starts it when something changes.
    tags: [backup, log]
    entrypoint: flows.backup.log_gaps
    parameters: {at: null}
    work_pool: *work_pool
    concurrency_limit: *one_at_a_time
    schedules:
      # Known by this name since it ran every minute: who paused it in the UI finds it paused.
      - {cron: "55 * * * *", timezone: *timezone, slug: log-gaps-all-minutely}
