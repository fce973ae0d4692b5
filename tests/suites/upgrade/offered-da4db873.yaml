access:
  ANALYSIS:
    by_session: false
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: analysis
    pattern: analysis:{symbol}:{session_id}
    seconds: 7200
    source: analysis
    stale_seconds: 0
  Access:
    members:
      budgets: attribute
      close: async (drain_seconds)
      collect: async (ticket_id, form='arrow')
      correlate: async (symbol, begin, end, *, lag=datetime.timedelta(0), timeframe='1m', form='rows', budget=None)
      delete: async (dataset, begin=None, end=None, *, where=None, dry_run=False, reason='', budget=None)
      fetch: (dataset, begin, end, *, where=None, columns=(), newest_first=False, limit=0)
      flush: async (seconds=30.0)
      forget: async (key)
      get: async (key, load=None, *, budget=None)
      get_many: async (wanted, load=None, *, budget=None)
      lifetime: (key)
      look: async (key, load=None, *, budget=None)
      metrics: attribute
      observe: ()
      poll: async (ticket_id)
      preload: async (key, *, budget=None)
      put: async (key, value)
      read: async (dataset, begin, end, *, where=None, columns=(), tier='auto', form='rows', newest_first=False, limit=0, budget=None)
      read_row: async (dataset, *, budget=None, **key)
      recent: async (symbol, *, days=7, timeframe='1m', columns=(), form='rows', budget=None)
      recover: async (seconds=30.0)
      rejected: async ()
      sentiment_by_hour: async (symbols, begin, end, *, form='rows', budget=None)
      start: async ()
      tier_of: async (dataset, at)
      write: async (dataset, rows, *, mode='real_time', budget=None)
  Answer:
    made: (value, source, is_confirmed=True)
    members: {is_confirmed: attribute, source: attribute, value: attribute}
  Budgets:
    made: (hot=0.1, warm=1.0, cold=30.0, write=2.0)
    members: {cold: attribute, hot: attribute, warm: attribute, write: attribute}
  Correlation:
    made: (symbol, coefficient, hours)
    members: {coefficient: attribute, hours: attribute, symbol: attribute}
  Deleted:
    made: (dataset, row_count, units, number=None, undo_until=None)
    members: {dataset: attribute, number: attribute, row_count: attribute, undo_until: attribute, units: attribute}
  INFERENCE:
    by_session: false
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: inference
    pattern: inference:{model}:{name}
    seconds: 1800
    source: ''
    stale_seconds: 0
  Key:
    made: (kind, parts, text)
    members:
      kind: attribute
      part: (name)
      parts: attribute
      text: attribute
  Kind:
    made: (name, pattern, seconds, by_session=False, by_volatility=False, stale_seconds=0, missing_seconds=5, source='', by_user=False, is_sole=False)
    members:
      by_session: attribute
      by_user: attribute
      by_volatility: attribute
      is_sole: attribute
      key: (*parts)
      missing_seconds: attribute
      name: attribute
      parts: attribute
      pattern: attribute
      seconds: attribute
      source: attribute
      stale_seconds: attribute
  LATEST:
    by_session: true
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: latest
    pattern: latest:{dataset}:{name}
    seconds: 3600
    source: ''
    stale_seconds: 300
  NEWS:
    by_session: false
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: news
    pattern: news:{symbol}:{date}
    seconds: 3600
    source: news
    stale_seconds: 300
  OHLCV:
    by_session: true
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: ohlcv
    pattern: ohlcv:{symbol}:{date}
    seconds: 86400
    source: ohlcv
    stale_seconds: 0
  PREFS: {by_session: false, by_user: true, by_volatility: false, is_sole: false, missing_seconds: 5, name: prefs, pattern: 'prefs:{user_id}', seconds: 86400, source: prefs, stale_seconds: 0}
  PRICE: {by_session: true, by_user: false, by_volatility: true, is_sole: false, missing_seconds: 5, name: price, pattern: 'price:{symbol}:latest', seconds: 300, source: price, stale_seconds: 300}
  QUOTE:
    by_session: true
    by_user: false
    by_volatility: true
    is_sole: false
    missing_seconds: 5
    name: quote
    pattern: quote:{symbol}:{market}
    seconds: 60
    source: quote
    stale_seconds: 60
  SENTIMENT:
    by_session: false
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: sentiment
    pattern: sentiment:{symbol}:{timeframe}
    seconds: 1800
    source: sentiment
    stale_seconds: 300
  SESSION: {by_session: false, by_user: true, by_volatility: false, is_sole: true, missing_seconds: 0, name: session, pattern: 'session:{user_id}', seconds: 86400, source: '', stale_seconds: 0}
  SIGNALS:
    by_session: false
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: signals
    pattern: signals:{dataset}:{name}
    seconds: 14400
    source: ''
    stale_seconds: 0
  SUMMARY:
    by_session: true
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: summary
    pattern: summary:{market}:{timeframe}
    seconds: 1800
    source: summary
    stale_seconds: 300
  SyncAccess:
    members:
      correlate: (symbol, begin, end, *, lag=datetime.timedelta(0), timeframe='1m', form='rows', budget=None)
      delete: (dataset, begin=None, end=None, *, where=None, dry_run=False, reason='', budget=None)
      flush: (seconds=30.0)
      forget: (key)
      get: (key, load=None, *, budget=None)
      get_many: (wanted, load=None, *, budget=None)
      look: (key, load=None, *, budget=None)
      preload: (key, *, budget=None)
      put: (key, value)
      read: (dataset, begin, end, *, where=None, columns=(), tier='auto', form='rows', newest_first=False, limit=0, budget=None)
      read_row: (dataset, *, budget=None, **key)
      recent: (symbol, *, days=7, timeframe='1m', columns=(), form='rows', budget=None)
      recover: (seconds=30.0)
      rejected: ()
      sentiment_by_hour: (symbols, begin, end, *, form='rows', budget=None)
      write: (dataset, rows, *, mode='real_time', budget=None)
  TECH:
    by_session: true
    by_user: false
    by_volatility: false
    is_sole: false
    missing_seconds: 5
    name: tech
    pattern: tech:{symbol}:{indicator}
    seconds: 3600
    source: tech
    stale_seconds: 300
  Ticket:
    members:
      channel: attribute
      id: attribute
      note: (status, answer=None, error=None)
      on_ready: (callback)
      result: async (seconds=30.0, form='arrow')
      status: attribute
      stored: async (seconds)
  TicketState: {values: {ARCHIVED: archived, FAILED: failed, READY: ready, WORKING: working}}
  TicketStatus:
    made: (state, ready_about=None, row_count=0, problem='')
    members: {problem: attribute, ready_about: attribute, row_count: attribute, state: attribute}
  VOLUME: {by_session: true, by_user: false, by_volatility: true, is_sole: false, missing_seconds: 5, name: volume, pattern: 'volume:{symbol}:spike', seconds: 600, source: volume, stale_seconds: 300}
  WATCHLIST: {by_session: false, by_user: true, by_volatility: false, is_sole: false, missing_seconds: 5, name: watchlist, pattern: 'watchlist:{user_id}', seconds: 3600, source: watchlist, stale_seconds: 0}
  Written:
    made: (row_count, is_durable=True, is_cached=True)
    members: {is_cached: attribute, is_durable: attribute, row_count: attribute}
  open_access: (settings=None, *, policies=None, budgets=None, registry=None, drain_seconds=30.0)
  open_sync_access: (settings=None, **options)
  reading_as: (user_id)
commands:
  adopt back:
    arguments:
    - {default: null, name: platform}
    options: {--json: {default: false, flag: true}}
  adopt copy:
    arguments:
    - {default: null, name: platform}
    options:
      --json: {default: false, flag: true}
      --replaced: {default: false, flag: true}
  adopt follow:
    arguments:
    - {default: null, name: platform}
    options:
      --every: {default: 60}
      --json: {default: false, flag: true}
      --once: {default: false, flag: true}
  adopt rederive:
    arguments:
    - {default: null, name: platform}
    options:
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
  adopt restore:
    arguments:
    - {default: null, name: platform}
    options:
      --at: {default: null}
      --json: {default: false, flag: true}
  adopt survey:
    arguments:
    - {default: null, name: platform}
    options: {--json: {default: false, flag: true}}
  adopt switch:
    arguments:
    - {default: null, name: platform}
    options:
      --at: {default: null}
      --json: {default: false, flag: true}
  adopt verify:
    arguments:
    - {default: null, name: platform}
    options: {--json: {default: false, flag: true}}
  alerts dashboard:
    arguments: []
    options: {--json: {default: false, flag: true}}
  alerts list:
    arguments: []
    options: {--json: {default: false, flag: true}}
  alerts rules:
    arguments: []
    options: {--json: {default: false, flag: true}}
  alerts silence:
    arguments:
    - {name: name, required: true}
    options:
      --for: {default: 4h}
      --json: {default: false, flag: true}
      --reason: {required: true}
  alerts test:
    arguments: []
    options: {--json: {default: false, flag: true}}
  backup:
    arguments:
    - {choices: [postgresql, mongodb, redis, application_data, configuration, lake], name: store, required: true}
    options:
      --json: {default: false, flag: true}
      --kind: {choices: [full, incremental, aof], default: full}
      --no-prove: {default: true, flag: true}
      --primary: {default: false, flag: true}
      --prove: {default: true, flag: true}
      --source: {default: null}
  backups:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --store: {choices: [postgresql, mongodb, redis, application_data, configuration, lake], default: null}
  backups copy:
    arguments:
    - {name: to, required: true}
    options: {--json: {default: false, flag: true}}
  backups init:
    arguments: []
    options: {--json: {default: false, flag: true}}
  backups retention:
    arguments: []
    options:
      --apply: {default: false, flag: true}
      --expire-unreadable: {default: false, flag: true}
      --json: {default: false, flag: true}
      --store: {choices: [postgresql, mongodb, redis, application_data, configuration, lake], default: null}
  compact:
    arguments: []
    options:
      --dataset: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
  conflicts:
    arguments:
    - {name: dataset, required: true}
    options:
      --add: {default: null, repeated: true}
      --combine: {default: false, flag: true}
      --id: {default: null, repeated: true}
      --json: {default: false, flag: true}
      --keep: {default: null, repeated: true}
      --limit: {default: 50}
      --replace: {default: false, flag: true}
  convert:
    arguments:
    - {name: dataset, required: true}
    options:
      --at: {default: null}
      --discard: {default: null, repeated: true}
      --discard-rows: {default: false, flag: true}
      --dry-run: {default: false, flag: true}
      --ignore-updates: {default: null, repeated: true}
      --json: {default: false, flag: true}
      --keep: {default: null, repeated: true}
      --keep-rows: {default: false, flag: true}
      --set: {default: null, repeated: true}
  delete:
    arguments:
    - {name: dataset, required: true}
    options:
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --max-rows: {default: null}
      --reason: {default: ''}
      --where: {required: true}
      --yes: {default: false, flag: true}
  demo:
    arguments: []
    options:
      --at: {default: ''}
      --full: {default: false, flag: true}
      --keep: {default: false, flag: true}
      --stop: {default: false, flag: true}
  deploy:
    arguments: []
    options:
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --pool: {default: null}
      --reset: {default: null, repeated: true}
      --take-over: {default: false, flag: true}
  docs:
    arguments:
    - {default: '', name: page}
    options: {--json: {default: false, flag: true}}
  doctor:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  down:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --gateway: {default: false, flag: true}
      --json: {default: false, flag: true}
  drill:
    arguments: []
    options:
      --at: {default: null}
      --check: {default: null}
      --evidence: {default: null}
      --incident: {choices: [complete_outage, partial_outage, data_corruption, performance_degradation], default: complete_outage}
      --json: {default: false, flag: true}
      --regions: {default: false, flag: true}
      --seed: {default: null}
      --tier: {default: 1}
  erase:
    arguments: []
    options:
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --except-locked: {default: false, flag: true}
      --json: {default: false, flag: true}
      --reason: {default: ''}
      --user: {required: true}
      --verify: {default: false, flag: true}
  evidence key:
    arguments: []
    options: {--json: {default: false, flag: true}}
  evidence list:
    arguments: []
    options: {--json: {default: false, flag: true}}
  evidence verify:
    arguments:
    - {name: file, required: true}
    options:
      --json: {default: false, flag: true}
      --public-key: {default: null}
  explain:
    arguments:
    - {name: dataset, required: true}
    - {default: null, name: unit}
    options:
      --all: {default: false, flag: true}
      --at: {default: null}
      --json: {default: false, flag: true}
      --unit: {default: null}
  failback:
    arguments: []
    options:
      --abort: {default: false, flag: true}
      --approve: {default: ''}
      --confirm: {default: ''}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
  failover:
    arguments: []
    options:
      --abort: {default: false, flag: true}
      --approve: {default: ''}
      --confirm: {default: ''}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --to: {required: true}
  fsck:
    arguments: []
    options:
      --at: {default: null}
      --deep: {default: false, flag: true}
      --json: {default: false, flag: true}
  gateway:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --listen: {default: ''}
  gateway rebuild:
    arguments:
    - {default: null, name: collections, repeated: true}
    options:
      --accept-loss: {default: false, flag: true}
      --complete: {default: false, flag: true}
      --dumped-at: {default: null}
      --json: {default: false, flag: true}
  gateway recall:
    arguments:
    - {default: null, name: collections, repeated: true}
    options:
      --accept-loss: {default: false, flag: true}
      --json: {default: false, flag: true}
  gateway status:
    arguments: []
    options: {--json: {default: false, flag: true}}
  gateway trim:
    arguments:
    - {default: null, name: collections, repeated: true}
    options:
      --at: {default: null}
      --json: {default: false, flag: true}
      --unprotected: {default: false, flag: true}
  guard:
    arguments: []
    options: {--json: {default: false, flag: true}}
  health:
    arguments: []
    options: {--json: {default: false, flag: true}}
  heartbeat:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --new-chain: {default: false, flag: true}
      --seconds: {default: null}
  hold lift:
    arguments:
    - {name: subject, required: true}
    options:
      --json: {default: false, flag: true}
      --reason: {required: true}
  hold list:
    arguments: []
    options: {--json: {default: false, flag: true}}
  hold place:
    arguments:
    - {name: subject, required: true}
    options:
      --json: {default: false, flag: true}
      --reason: {required: true}
  init:
    arguments:
    - {default: null, name: names, repeated: true}
    options:
      --after: {default: 1y}
      --at: {default: null}
      --force: {default: false, flag: true}
      --json: {default: false, flag: true}
      --min-mb: {default: 10}
      --out: {default: policies.yaml}
      --time-column: {default: null, repeated: true}
      --zone: {default: UTC}
  install:
    arguments: []
    options:
      --allow-publication: {default: null, repeated: true}
      --at: {default: null}
      --class: {default: null}
      --enable-object-lock: {default: false, flag: true}
      --json: {default: false, flag: true}
  lake register:
    arguments:
    - {name: catalog, required: true}
    options:
      --json: {default: false, flag: true}
      --namespace: {default: lake}
  lake serve:
    arguments: []
    options: {--json: {default: false, flag: true}}
  lake tables:
    arguments: []
    options: {--json: {default: false, flag: true}}
  lake unregister:
    arguments:
    - {name: catalog, required: true}
    options:
      --json: {default: false, flag: true}
      --namespace: {default: lake}
  load:
    arguments:
    - {name: file, repeated: true, required: true}
    options:
      --dataset: {default: market_bars}
      --date-order: {default: ''}
      --decimal: {default: ''}
      --dry-run: {default: false, flag: true}
      --encoding: {default: ''}
      --first-year: {default: null}
      --header: {default: ''}
      --ignore: {default: null, repeated: true}
      --json: {default: false, flag: true}
      --map: {default: null, repeated: true}
      --on-conflict: {default: refuse}
      --repeated-hour: {default: ''}
      --round: {default: false, flag: true}
      --set: {default: null, repeated: true}
      --sheet: {default: null, repeated: true}
      --skip-rows: {default: 0}
      --source-kind: {default: ''}
      --time-format: {default: ''}
      --zone: {default: UTC}
  migration begin:
    arguments: []
    options: {--json: {default: false, flag: true}}
  migration end:
    arguments: []
    options: {--json: {default: false, flag: true}}
  mirror:
    arguments: []
    options:
      --compare: {default: false, flag: true}
      --json: {default: false, flag: true}
      --once: {default: false, flag: true}
      --read: {default: false, flag: true}
  monitor:
    arguments: []
    options:
      --alerts: {default: true, flag: true}
      --json: {default: false, flag: true}
      --listen: {default: ''}
      --no-alerts: {default: true, flag: true}
      --seconds: {default: null}
  objects list:
    arguments: []
    options:
      --dataset: {default: null}
      --from: {default: null}
      --json: {default: false, flag: true}
      --prefix: {default: ''}
      --to: {default: null}
  objects restore:
    arguments: []
    options:
      --at: {default: null}
      --dataset: {default: null}
      --days: {default: 7}
      --from: {default: null}
      --json: {default: false, flag: true}
      --prefix: {default: ''}
      --speed: {default: Standard}
      --to: {default: null}
  objects status:
    arguments: []
    options:
      --at: {default: null}
      --dataset: {default: null}
      --json: {default: false, flag: true}
      --prefix: {default: ''}
  placement:
    arguments: []
    options:
      --apply: {default: false, flag: true}
      --at: {default: null}
      --dataset: {default: null}
      --json: {default: false, flag: true}
  plan:
    arguments: []
    options:
      --apply: {default: null}
      --at: {default: null}
      --class: {default: null}
      --dataset: {default: null}
      --json: {default: false, flag: true}
      --out: {default: null}
      --yes: {default: false, flag: true}
  policies lint:
    arguments:
    - {default: deployments/policies.yaml, name: file}
    options: {--json: {default: false, flag: true}}
  preload show:
    arguments: []
    options:
      --at: {default: null}
      --json: {default: false, flag: true}
  preload train:
    arguments: []
    options:
      --at: {default: null}
      --json: {default: false, flag: true}
  query:
    arguments:
    - {name: statement, required: true}
    options:
      --bom: {default: false, flag: true}
      --engine: {choices: [duckdb, postgres], default: duckdb}
      --json: {default: false, flag: true}
      --limit: {default: 50}
      --max-temp-mb: {default: 1024}
      --memory: {default: auto}
      --out: {default: null}
      --raw: {default: false, flag: true}
  rebuild:
    arguments: []
    options:
      --cluster: {default: ''}
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --no-start: {default: true, flag: true}
      --start: {default: true, flag: true}
      --timeline: {default: null}
      --to: {default: latest}
  reconcile:
    arguments: []
    options:
      --accept-loss: {default: false, flag: true}
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
  recover:
    arguments: []
    options:
      --approve: {default: ''}
      --cluster: {default: ''}
      --confirm: {default: ''}
      --into: {repeated: true, required: true}
      --json: {default: false, flag: true}
      --timeline: {default: null}
      --to: {required: true}
  regions:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --lost: {default: null}
  rehydrate:
    arguments:
    - {name: dataset, required: true}
    options:
      --at: {default: null}
      --for: {default: 7d}
      --from: {required: true}
      --json: {default: false, flag: true}
      --to: {required: true}
  release:
    arguments:
    - {name: unit, required: true}
    options:
      --force: {default: false, flag: true}
      --json: {default: false, flag: true}
      --reason: {default: ''}
  restore:
    arguments: []
    options:
      --abort: {default: false, flag: true}
      --backup: {default: null}
      --cluster: {default: ''}
      --hold-ttl: {default: false, flag: true}
      --into: {required: true}
      --json: {default: false, flag: true}
      --overwrite: {default: false, flag: true}
      --source: {default: main}
      --store: {choices: [postgresql, mongodb, redis, application_data, configuration, lake], required: true}
      --timeline: {default: ''}
      --to: {default: latest}
  results list:
    arguments: []
    options:
      --dataset: {default: null}
      --failed: {default: false, flag: true}
      --json: {default: false, flag: true}
      --limit: {default: 50}
  results show:
    arguments:
    - {name: unit, required: true}
    options:
      --json: {default: false, flag: true}
      --transition: {default: null}
  run:
    arguments:
    - {choices: [hot-to-warm, merge, compress, warm-to-cold, archive, expire], name: transition, required: true}
    options:
      --at: {default: null}
      --dataset: {default: null}
      --json: {default: false, flag: true}
      --yes: {default: false, flag: true}
  scale apply:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --replicas: {default: null}
      --to: {default: null}
  scale plan:
    arguments: []
    options: {--json: {default: false, flag: true}}
  scale show:
    arguments: []
    options: {--json: {default: false, flag: true}}
  schedules:
    arguments: []
    options: {--json: {default: false, flag: true}}
  schedules export:
    arguments: []
    options:
      --force: {default: false, flag: true}
      --json: {default: false, flag: true}
      --out: {default: null}
      --pool: {default: local}
      --shipped: {default: false, flag: true}
  scrub:
    arguments: []
    options:
      --budget-gib: {default: 10}
      --dataset: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --object: {default: null}
  secrets:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  secrets change:
    arguments:
    - {default: null, name: names, repeated: true}
    options:
      --all: {default: false, flag: true}
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  seed:
    arguments: []
    options:
      --at: {default: null}
      --class: {default: null}
      --days: {default: 5}
      --json: {default: false, flag: true}
      --rows: {default: null}
      --seed: {default: 1}
      --symbols: {default: 20}
  servers install:
    arguments: []
    options:
      --download-to: {default: null}
      --json: {default: false, flag: true}
  servers lock:
    arguments:
    - {name: file, required: true}
    options:
      --json: {default: false, flag: true}
      --platform: {default: null}
  servers verify:
    arguments: []
    options:
      --json: {default: false, flag: true}
      --repair: {default: false, flag: true}
  sessions rebalance:
    arguments: []
    options:
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --seconds: {default: 10.0}
      --tolerance: {default: 0.1}
  sessions show:
    arguments: []
    options: {--json: {default: false, flag: true}}
  shrink:
    arguments:
    - {name: dataset, required: true}
    options:
      --apply: {default: false, flag: true}
      --json: {default: false, flag: true}
  stack down:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  stack start:
    arguments:
    - {name: server, required: true}
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --env: {default: .env}
      --json: {default: false, flag: true}
  stack status:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  stack stop:
    arguments:
    - {name: server, required: true}
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  stack up:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --env: {default: .env}
      --json: {default: false, flag: true}
      --regions: {default: 1}
  status:
    arguments: []
    options:
      --check: {default: false, flag: true}
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  stream mongodb:
    arguments: []
    options:
      --full: {default: true, flag: true}
      --json: {default: false, flag: true}
      --no-full: {default: true, flag: true}
      --source: {default: null}
  stream postgresql:
    arguments: []
    options:
      --full: {default: true, flag: true}
      --json: {default: false, flag: true}
      --name: {default: tiering}
      --no-full: {default: true, flag: true}
      --slot: {default: tiering}
      --source: {default: null}
  sweep:
    arguments: []
    options:
      --accept-expiry: {default: null}
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --yes: {default: false, flag: true}
  systemd:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --json: {default: false, flag: true}
  take-over:
    arguments: []
    options:
      --confirm: {default: ''}
      --json: {default: false, flag: true}
  undo:
    arguments:
    - {default: null, name: subject}
    options:
      --at: {default: null}
      --delete: {default: null}
      --dry-run: {default: false, flag: true}
      --expired: {default: false, flag: true}
      --json: {default: false, flag: true}
      --reason: {default: ''}
      --since: {default: null}
  uninstall:
    arguments: []
    options:
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --yes: {default: false, flag: true}
  untier:
    arguments:
    - {name: dataset, required: true}
    options:
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --from: {default: null}
      --json: {default: false, flag: true}
      --resume-tiering: {default: false, flag: true}
      --to: {default: null}
  up:
    arguments: []
    options:
      --dir: {default: .stack, variable: TIERING_STACK_DIR}
      --foreground: {default: false, flag: true}
      --json: {default: false, flag: true}
  verify:
    arguments:
    - {default: null, name: backup_id}
    options:
      --json: {default: false, flag: true}
      --prove: {default: false, flag: true}
      --store: {choices: [postgresql, mongodb, redis, application_data, configuration, lake], default: null}
  wal-fetch:
    arguments:
    - {name: name, required: true}
    - {name: path, required: true}
    options: {--source: {default: main}}
  wal-push:
    arguments:
    - {name: path, required: true}
    options:
      --json: {default: false, flag: true}
      --source: {default: main}
  warm:
    arguments: []
    options:
      --any-day: {default: false, flag: true}
      --at: {default: null}
      --dry-run: {default: false, flag: true}
      --json: {default: false, flag: true}
      --market: {default: null}
      --mode: {choices: [pre-market, refresh-active, refresh-popular, cache-summaries, predicted], default: null}
  withheld:
    arguments:
    - {name: dataset, required: true}
    options:
      --at: {default: null}
      --drop: {default: false, flag: true}
      --json: {default: false, flag: true}
      --limit: {default: 50}
      --out: {default: null}
      --set: {default: null}
      --where: {default: null}
deployments:
  adopt/copy: {entrypoint: flows.adopt.adopt, parameters: {step: copy}, schedules: []}
  adopt/follow: {entrypoint: flows.adopt.adopt, parameters: {step: follow}, schedules: []}
  adopt/survey: {entrypoint: flows.adopt.adopt, parameters: {step: survey}, schedules: []}
  adopt/verify: {entrypoint: flows.adopt.adopt, parameters: {step: verify}, schedules: []}
  archive/all: {entrypoint: flows.lifecycle.archive, parameters: {at: null, data_class: null, dataset: null, dry_run: false}, schedules: [archive-all-daily]}
  autoscale/postgresql: {entrypoint: flows.scaling.autoscale, parameters: {at: null, store: postgresql}, schedules: []}
  autoscale/redis: {entrypoint: flows.scaling.autoscale, parameters: {at: null, store: redis}, schedules: []}
  backup-retention/all: {entrypoint: flows.backup.backup_retention, parameters: {at: null, dry_run: false}, schedules: [backup-retention-all-daily]}
  backup/application-data-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: application_data}, schedules: [backup-application-data-full-hourly]}
  backup/configuration-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: configuration}, schedules: [backup-configuration-full-daily]}
  backup/configuration-on-change: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: true, kind: full, proof: true, source: null, store: configuration}, schedules: [backup-configuration-on-change]}
  backup/lake-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: lake}, schedules: [backup-lake-full-hourly]}
  backup/mongodb-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: mongodb}, schedules: [backup-mongodb-full-daily]}
  backup/postgresql-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: postgresql}, schedules: [backup-postgresql-full-daily]}
  backup/postgresql-incremental: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: incremental, proof: true, source: null, store: postgresql}, schedules: [backup-postgresql-incremental-four-hourly]}
  backup/redis-aof: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: aof, proof: true, source: null, store: redis}, schedules: [backup-redis-aof-daily]}
  backup/redis-full: {entrypoint: flows.backup.backup, parameters: {at: null, if_changed: false, kind: full, proof: true, source: null, store: redis}, schedules: [backup-redis-full-six-hourly]}
  collect-reads/reads: {entrypoint: flows.preload.collect_reads, parameters: {}, schedules: [collect-reads-hourly]}
  compact/all: {entrypoint: flows.compact.compact, parameters: {at: null, data_class: null, dataset: null, dry_run: false}, schedules: [compact-all-weekly]}
  compress/market-data: {entrypoint: flows.lifecycle.compress, parameters: {at: null, data_class: market_data, dataset: null, dry_run: false}, schedules: [compress-market-data-daily]}
  dr-drill/tier-1: {entrypoint: flows.drill.dr_drill, parameters: {at: null, check: null, incident: complete_outage, quick: false, seed: null, tier: 1}, schedules: [dr-drill-tier-1-weekly]}
  dr-drill/tier-2: {entrypoint: flows.drill.dr_drill, parameters: {at: null, check: null, incident: complete_outage, quick: false, seed: null, tier: 2}, schedules: [dr-drill-tier-2-weekly]}
  dr-drill/tier-3: {entrypoint: flows.drill.dr_drill, parameters: {at: null, check: null, incident: complete_outage, quick: false, seed: null, tier: 3}, schedules: [dr-drill-tier-3-weekly]}
  expire/analysis-results: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: analysis_results, dataset: null, dry_run: false}, schedules: [expire-analysis-results-daily]}
  expire/audit-logs: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: audit_logs, dataset: null, dry_run: false}, schedules: [expire-audit-logs-daily]}
  expire/market-data: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: market_data, dataset: null, dry_run: false}, schedules: [expire-market-data-daily]}
  expire/news-data: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: news_data, dataset: null, dry_run: false}, schedules: [expire-news-data-daily]}
  expire/social-data: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: social_data, dataset: null, dry_run: false}, schedules: [expire-social-data-daily]}
  expire/user-data: {entrypoint: flows.lifecycle.expire, parameters: {at: null, data_class: user_data, dataset: null, dry_run: false}, schedules: [expire-user-data-daily]}
  failback/on-demand: {entrypoint: flows.regions.failback, parameters: {}, schedules: []}
  failover/on-demand: {entrypoint: flows.regions.failover, parameters: {to: us-west-2}, schedules: []}
  hot-to-warm/analysis-results: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: analysis_results, dataset: null, dry_run: false}, schedules: [hot-to-warm-analysis-results-daily]}
  hot-to-warm/audit-logs: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: audit_logs, dataset: null, dry_run: false}, schedules: [hot-to-warm-audit-logs-daily]}
  hot-to-warm/market-data: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: market_data, dataset: null, dry_run: false}, schedules: [hot-to-warm-market-data-daily]}
  hot-to-warm/news-data: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: news_data, dataset: null, dry_run: false}, schedules: [hot-to-warm-news-data-six-hourly]}
  hot-to-warm/social-data: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: social_data, dataset: null, dry_run: false}, schedules: [hot-to-warm-social-data-hourly]}
  hot-to-warm/user-data: {entrypoint: flows.lifecycle.hot_to_warm, parameters: {at: null, data_class: user_data, dataset: null, dry_run: false}, schedules: [hot-to-warm-user-data-daily]}
  log-gaps/all: {entrypoint: flows.backup.log_gaps, parameters: {at: null}, schedules: [log-gaps-all-minutely]}
  placement/all: {entrypoint: flows.placement.placement, parameters: {at: null, data_class: null, dataset: null, dry_run: false}, schedules: [placement-all-hourly]}
  reconcile/all: {entrypoint: flows.reconcile.reconcile, parameters: {accept_loss: false, at: null, dry_run: false}, schedules: []}
  recover/on-demand:
    entrypoint: flows.drill.recover
    parameters: {check: null, cluster: '', directory: recovered, incident: complete_outage, into: {}, stores: null, timeline: null, to: latest}
    schedules: []
  region-drill/monthly: {entrypoint: flows.regions.region_drill, parameters: {at: null}, schedules: [region-drill-monthly]}
  rehydrate-objects/all: {entrypoint: flows.restores.rehydrate_objects, parameters: {at: null, begin: null, dataset: null, days: 7, end: null, prefix: '', speed: Standard}, schedules: [restores-all-quarter-hourly]}
  rehydrate/range: {entrypoint: flows.rehydrate.rehydrate, parameters: {at: null, begin: '2000-01-01T00:00:00Z', dataset: market_bars, end: '2000-01-02T00:00:00Z', keep_for: 7d}, schedules: []}
  replication/all: {entrypoint: flows.regions.replication, parameters: {}, schedules: []}
  scrub/all: {entrypoint: flows.scrub.scrub, parameters: {budget_gib: 10, dataset: null, dry_run: false}, schedules: [scrub-all-daily]}
  sweep/all: {entrypoint: flows.sweep.sweep, parameters: {at: null, dry_run: false}, schedules: [sweep-all-daily]}
  train-preload/desk: {entrypoint: flows.preload.train_preload, parameters: {at: null, market: CN}, schedules: [train-preload-desk-nightly]}
  trim/all: {entrypoint: flows.gateway.trim, parameters: {at: null}, schedules: [trim-all-daily]}
  warm-cache/cache-summaries: {entrypoint: flows.warming.warm_cache, parameters: {at: null, dry_run: false, market: null, mode: cache-summaries}, schedules: [warm-cache-cache-summaries-cn, warm-cache-cache-summaries-hk, warm-cache-cache-summaries-us]}
  warm-cache/pre-market: {entrypoint: flows.warming.warm_cache, parameters: {at: null, dry_run: false, market: null, mode: pre-market}, schedules: [warm-cache-pre-market-cn, warm-cache-pre-market-hk, warm-cache-pre-market-us]}
  warm-cache/predicted: {entrypoint: flows.warming.warm_cache, parameters: {at: null, dry_run: false, market: CN, mode: predicted}, schedules: [warm-cache-predicted-cn]}
  warm-cache/refresh-active: {entrypoint: flows.warming.warm_cache, parameters: {at: null, dry_run: false, market: null, mode: refresh-active}, schedules: [warm-cache-refresh-active-cn, warm-cache-refresh-active-hk, warm-cache-refresh-active-us]}
  warm-cache/refresh-popular: {entrypoint: flows.warming.warm_cache, parameters: {at: null, dry_run: false, market: null, mode: refresh-popular}, schedules: [warm-cache-refresh-popular-cn, warm-cache-refresh-popular-hk, warm-cache-refresh-popular-us]}
  warm-to-cold/analysis-results: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: analysis_results, dataset: null, dry_run: false}, schedules: [warm-to-cold-analysis-results-daily]}
  warm-to-cold/audit-logs: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: audit_logs, dataset: null, dry_run: false}, schedules: [warm-to-cold-audit-logs-daily]}
  warm-to-cold/market-data: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: market_data, dataset: null, dry_run: false}, schedules: [warm-to-cold-market-data-nightly]}
  warm-to-cold/news-data: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: news_data, dataset: null, dry_run: false}, schedules: [warm-to-cold-news-data-daily]}
  warm-to-cold/social-data: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: social_data, dataset: null, dry_run: false}, schedules: [warm-to-cold-social-data-daily]}
  warm-to-cold/user-data: {entrypoint: flows.lifecycle.warm_to_cold, parameters: {at: null, data_class: user_data, dataset: null, dry_run: false}, schedules: [warm-to-cold-user-data-daily]}
errors:
  AccessDenied:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  AlreadyExists:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  BadArgument:
    is: [NotFound, PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  CommitConflict:
    is: [TransientError, TieringError]
    made: (operation, subject, cause, hint='')
  CorruptCopy:
    is: [VerificationError, TieringError]
    made: (operation, subject, cause, hint='')
  DocumentConflict:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  DuplicateRows:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  FingerprintMismatch:
    is: [VerificationError, TieringError]
    made: (operation, subject, cause, hint='')
  HeldError:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  InDeepArchive:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='', *, key='', is_requested=False, ready_about=None)
  IncompatibleColumns:
    is: [SchemaMismatch, PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  KeyMissing:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  LeaseHeld:
    is: [TransientError, TieringError]
    made: (operation, subject, cause, hint='')
  LedgerVersionMismatch:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  MissingExtra:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  NoProgress:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  NotFound:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  NotOwner:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  NotReconciled:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  ObjectLocked:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='', *, until=None)
  PermanentError:
    is: [TieringError]
    made: (operation, subject, cause, hint='')
  PolicyError:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  RowsRefused:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  SchemaMismatch:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  SettingsError:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  StoreFull:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  StoreUnavailable:
    is: [TransientError, TieringError]
    made: (operation, subject, cause, hint='')
  Throttled:
    is: [TransientError, TieringError]
    made: (operation, subject, cause, hint='')
  TieringError:
    is: []
    made: (operation, subject, cause, hint='')
  TimedOut:
    is: [StoreUnavailable, TransientError, TieringError]
    made: (operation, subject, cause, hint='')
  TransientError:
    is: [TieringError]
    made: (operation, subject, cause, hint='')
  Unsupported:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  ValueTooLarge:
    is: [PermanentError, TieringError]
    made: (operation, subject, cause, hint='')
  VerificationError:
    is: [TieringError]
    made: (operation, subject, cause, hint='')
exit codes:
  --help: {code: 0}
  no-such-command: {code: 2}
  plan --at yesterday --json: {code: 2, error: [message, type]}
  plan --json: {code: 2, error: [cause, hint, message, operation, subject, type]}
  plan --no-such-option: {code: 2}
  policies lint none.yaml: {code: 2}
  stack status --dir nothing: {code: 1}
extras: [bench, demo, embedded, ha, kubernetes, legacy, operators, test]
flows:
  flows.adopt.adopt: (step)
  flows.backup.backup: (store, kind='full', source=None, proof=True, if_changed=False, at=None)
  flows.backup.backup_retention: (at=None, dry_run=False)
  flows.backup.log_gaps: (at=None)
  flows.compact.compact: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.drill.dr_drill: (tier=1, incident='complete_outage', seed=None, at=None, check=None, quick=False)
  flows.drill.recover: (to='latest', into=None, timeline=None, cluster='', incident='complete_outage', stores=None, check=None, directory='recovered')
  flows.gateway.trim: (at=None)
  flows.lifecycle.archive: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.lifecycle.compress: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.lifecycle.expire: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.lifecycle.hot_to_warm: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.lifecycle.warm_to_cold: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.placement.placement: (data_class=None, dataset=None, at=None, dry_run=False)
  flows.preload.collect_reads: ()
  flows.preload.train_preload: (market='CN', at=None)
  flows.reconcile.reconcile: (at=None, dry_run=False, accept_loss=False)
  flows.regions.failback: ()
  flows.regions.failover: (to)
  flows.regions.region_drill: (at=None)
  flows.regions.replication: ()
  flows.rehydrate.rehydrate: (dataset, begin, end, keep_for='7d', at=None)
  flows.restores.rehydrate_objects: (dataset=None, begin=None, end=None, prefix='', days=7, speed='Standard', at=None)
  flows.scaling.autoscale: (at=None, store='redis')
  flows.scrub.scrub: (dataset=None, budget_gib=10, dry_run=False)
  flows.sweep.sweep: (at=None, dry_run=False)
  flows.warming.warm_cache: (mode, market=None, at=None, dry_run=False)
make:
  targets: [help, demo, up, down, status, check, docs, site, format, lock, test, bench, faults, matrix, lowest, engines, client, installed, image, clean]
  variables: [BUDGET, FULL, JOBS, KEEP, N, PYTHON, T]
metrics:
  tiering_access_breaker: {labels: [store], type: gauge}
  tiering_access_bypassed: {labels: [], type: counter}
  tiering_access_errors: {labels: [path], type: counter}
  tiering_access_evicted_keys: {labels: [], type: gauge}
  tiering_access_hit_seconds: {labels: [], type: histogram}
  tiering_access_journal_rows: {labels: [], type: gauge}
  tiering_access_journal_seconds: {labels: [], type: gauge}
  tiering_access_reads: {labels: [kind, outcome], type: counter}
  tiering_access_rows_rejected: {labels: [], type: counter}
  tiering_access_rows_written: {labels: [dataset, mode], type: counter}
  tiering_access_seconds: {labels: [path], type: histogram}
  tiering_access_uncached: {labels: [reason], type: counter}
  tiering_access_used_bytes: {labels: [], type: gauge}
modules:
  tiering.embedded:
    Stack:
      made: (directory, services=('postgres', 'redis', 'mongo', 's3'), report=Ellipsis, *, may_download=True, unused=None)
      members:
        add_redis: (pairs=1)
        change_secret: (service, tell_clients)
        changed_programs: ()
        directory: attribute
        down: ()
        kill: (service)
        mongo: attribute
        pause: (servers)
        pids: (service)
        port: (server)
        postgres: attribute
        prepare_programs: ()
        redis: attribute
        regions: ()
        remove_redis: (pairs=1)
        replicas: attribute
        restart: (service)
        resume: (servers)
        s3: attribute
        servers: ()
        set_replicas: (count)
        settings: (two_databases=False)
        started_here: ()
        state: attribute
        status: ()
        stop: (service)
        stop_supervisor: ()
        undo: ()
        unused: attribute
        up: (tell_clients=Ellipsis)
        variables: ()
        write_env: (file, more=None, given=())
  tiering.model:
    ColdRows: {values: {ERROR: error, OMIT: omit, READ: read}}
    Column:
      made: (name, pg_type, kind, precision=0, scale=0, field_id=0, nullable=True, initial_default=None, unknown_until=None)
      members: {field_id: attribute, initial_default: attribute, kind: attribute, name: attribute, nullable: attribute, pg_type: attribute, precision: attribute, scale: attribute, unknown_until: attribute}
    ColumnPrint:
      made: (name, value_count, hash_sum)
      members: {hash_sum: attribute, name: attribute, value_count: attribute}
    Dataset:
      made: (name, policy, hot, warm, time_column, key, unit, fingerprint=(), suite='', sort=(), state='moves', fields=(), subject='', lock=False, importance='important', storage=(), prefix='', wait_for_backup=False, late='replace', cold_rows='omit', time_format='date', time_zone='', suite_file='', schema='', index=(), table='', collection='', table_key=(), parent=None, children=(), acknowledge=(), replica_lag_seconds=10.0, append_only=False, history_schema='history', time_path='')
      members:
        acknowledge: attribute
        append_only: attribute
        children: attribute
        cold_rows: attribute
        collection: attribute
        family: attribute
        fields: attribute
        fingerprint: attribute
        form: attribute
        history_schema: attribute
        hot: attribute
        hot_collection: attribute
        hot_table: attribute
        importance: attribute
        index: attribute
        inherited: attribute
        is_state_table: attribute
        is_tiered: attribute
        key: attribute
        late: attribute
        lock: attribute
        name: attribute
        parent: attribute
        policy: attribute
        prefix: attribute
        replica_lag_seconds: attribute
        root: attribute
        schema: attribute
        sort: attribute
        state: attribute
        storage: attribute
        subject: attribute
        suite: attribute
        suite_file: attribute
        table: attribute
        table_key: attribute
        time_column: attribute
        time_format: attribute
        time_path: attribute
        time_zone: attribute
        unit: attribute
        wait_for_backup: attribute
        warm: attribute
    EXACT_COLUMN: _exact
    Field:
      made: (name, path, kind)
      members: {kind: attribute, name: attribute, path: attribute}
    Fingerprint:
      made: (row_count, columns, version=2)
      members:
        columns: attribute
        differences: (other)
        row_count: attribute
        version: attribute
    Form: {values: {DOCUMENTS: documents, FILES: files, TABLE: table}}
    Heat:
      made: (since=None, dataset=0.0, units=Ellipsis, symbols=Ellipsis)
      members: {dataset: attribute, since: attribute, symbols: attribute, units: attribute}
    Importance: {values: {ARCHIVE: archive, CRITICAL: critical, IMPORTANT: important}}
    Kind:
      values:
        BOOL: bool
        BYTES: bytes
        DATE: date
        DECIMAL: decimal
        EXACT_TEXT: exact_text
        FLOAT4: float4
        FLOAT8: float8
        INT2: int2
        INT4: int4
        INT8: int8
        TEXT: text
        TIMESTAMP: timestamp
        TIMESTAMPTZ: timestamptz
        UUID: uuid
    LakeColumn:
      made: (field_id, name, pg_type, attnum, is_live=True, initial_default=None, unknown_until=None, is_examined=False)
      members: {attnum: attribute, field_id: attribute, initial_default: attribute, is_examined: attribute, is_live: attribute, name: attribute, pg_type: attribute, unknown_until: attribute}
    Move:
      made: (unit, transition, row_count=0, size_bytes=0, due_at=None)
      members: {due_at: attribute, row_count: attribute, size_bytes: attribute, transition: attribute, unit: attribute}
    Pin:
      made: (dataset, begin, transition, shift_seconds, terms, decided_at, until, symbol='')
      members: {begin: attribute, dataset: attribute, decided_at: attribute, shift_seconds: attribute, symbol: attribute, terms: attribute, transition: attribute, until: attribute}
    Placement:
      made: (shift_max=0.5, residency=Span(months=0, days=1, hours=0))
      members: {residency: attribute, shift_max: attribute}
    Plan:
      made: (dataset, now, reference, moves, stays)
      members: {dataset: attribute, moves: attribute, now: attribute, reference: attribute, stays: attribute}
    Policies:
      made: (classes, datasets, undo_window, grace, version, prices=Prices(gib_month=(), put_thousand=0.0, get_thousand=0.0, currency='USD'), placement=Placement(shift_max=0.5, residency=Span(months=0, days=1, hours=0)), regions=None, file='', restore_window=Span(months=0, days=0, hours=0), backup_window=datetime.timedelta(0), budget=SpaceBudget(disk_bytes=None, wal_bytes=4000000000))
      members:
        backup_window: attribute
        budget: attribute
        classes: attribute
        dataset: (name)
        datasets: attribute
        file: attribute
        grace: attribute
        of_class: (data_class)
        placement: attribute
        prices: attribute
        regions: attribute
        restore_window: attribute
        undo_window: attribute
        version: attribute
    Policy:
      made: (name, hot_to_warm, warm_to_cold, compression, retention)
      members: {compression: attribute, hot_age: attribute, hot_to_warm: attribute, name: attribute, retention: attribute, skips_warm: attribute, warm_to_cold: attribute}
    Prices:
      made: (gib_month=(), put_thousand=0.0, get_thousand=0.0, currency='USD')
      members: {currency: attribute, get_thousand: attribute, gib_month: attribute, put_thousand: attribute}
    Reason:
      made: (code, text, until=None)
      members: {code: attribute, text: attribute, until: attribute}
    Receipt:
      made: (unit, transition, state, row_count=0, bytes_before=0, bytes_after=0, seconds=0.0, checkpoints_passed=0, problem='', stage_seconds=(), has_validation=False)
      members:
        bytes_after: attribute
        bytes_before: attribute
        checkpoints_passed: attribute
        has_validation: attribute
        problem: attribute
        row_count: attribute
        seconds: attribute
        stage_seconds: attribute
        state: attribute
        transition: attribute
        unit: attribute
    RegionPolicy:
      made: (primary, backups, witness, lag=datetime.timedelta(seconds=30), failover=datetime.timedelta(seconds=300), decide='person')
      members: {backups: attribute, decide: attribute, failover: attribute, lag: attribute, names: attribute, primary: attribute, witness: attribute}
    Residence:
      made: (unit, tier, location, is_compressed=False, row_count=0, size_bytes=0, late_count=0, move_state=None, move_transition=None, quarantine='', hold='', storage_class='STANDARD', lease_owner='', rehydrated_until=None, overlaps='', written_at=None, backed_up_at=None, is_kept=False)
      members:
        backed_up_at: attribute
        hold: attribute
        is_compressed: attribute
        is_kept: attribute
        late_count: attribute
        lease_owner: attribute
        location: attribute
        move_state: attribute
        move_transition: attribute
        overlaps: attribute
        quarantine: attribute
        rehydrated_until: attribute
        row_count: attribute
        size_bytes: attribute
        storage_class: attribute
        tier: attribute
        unit: attribute
        written_at: attribute
    SpaceBudget:
      made: (disk_bytes=None, wal_bytes=4000000000)
      members: {disk_bytes: attribute, wal_bytes: attribute}
    Span:
      made: (months=0, days=0, hours=0)
      members: {days: attribute, hours: attribute, months: attribute}
    State: {values: {COMMITTED: COMMITTED, COPIED: COPIED, PLANNED: PLANNED, QUARANTINED: QUARANTINED, RECLAIMED: RECLAIMED, SEALED: SEALED, VERIFIED: VERIFIED}}
    Stay:
      made: (unit, tier, reasons)
      members: {reasons: attribute, tier: attribute, unit: attribute}
    StorageClass: {values: {DEEP_ARCHIVE: DEEP_ARCHIVE, GLACIER_IR: GLACIER_IR, STANDARD: STANDARD, STANDARD_IA: STANDARD_IA}}
    Term:
      made: (name, value, threshold, tier, weight, points)
      members: {contribution: attribute, name: attribute, points: attribute, threshold: attribute, tier: attribute, value: attribute, weight: attribute}
    Tier: {values: {COLD: cold, EXPIRED: expired, HOT: hot, WARM: warm}}
    TimeFormat: {values: {DATE: date, EPOCH_MICROS: epoch_micros, EPOCH_MILLIS: epoch_millis, EPOCH_SECONDS: epoch_seconds, ISO: iso, OBJECT_ID: object_id}}
    Transition: {values: {ARCHIVE: archive, COMPRESS: compress, DELETE: delete, EXPIRE: expire, HOT_TO_WARM: hot-to-warm, MERGE: merge, UNTIER: untier, WARM_TO_COLD: warm-to-cold}}
    Unit:
      made: (dataset, begin, end, generation=1)
      members: {begin: attribute, dataset: attribute, end: attribute, generation: attribute, name: attribute, slug: attribute}
  tiering.settings:
    configured_policies: (env_file=None, project=PosixPath('.'))
    find_policies: (project=PosixPath('.'))
    is_plain_setting: (variable)
    load_backup_location: (file, own)
    load_prefect_server: (env_file=None)
    load_recovery_settings: (env_file=None)
    load_region_settings: (own, name, is_own)
    load_server_settings: ()
    load_settings: (env_file=None, **defaults)
    load_url: (variable)
    load_watchdog_settings: ()
    read_block: (variable, reference, env_file=None)
    read_ca_bundle: ()
    read_policies: (file)
    read_text: (file)
    read_variables: (env_file=None)
    require_prefect_server: ()
monitoring:
  alerts:
    ArchiveGap: {expr: tiering_archive_gaps > 0, for: 300s, labels: {severity: critical}}
    BackupOverdue: {expr: tiering_backup_overdue > 0, for: 1800s, labels: {severity: critical}}
    BarsStale: {expr: tiering_platform_bar_age > 21600, for: 0s, labels: {severity: warning}}
    CacheHitRatioLow:
      expr: tiering_cache_hit_ratio < 0.8 and on() tiering_cache_reads_per_second >= 1
      for: 300s
      labels: {severity: critical}
    CacheMemoryFills: {expr: tiering_cache_memory_utilization > 0.85, for: 600s, labels: {severity: warning}}
    ConnectionPoolFills: {expr: tiering_connection_pool_utilization > 0.7, for: 300s, labels: {severity: warning}}
    ErrorRateHigh:
      expr: tiering_error_rate > 0.05 and on() tiering_throughput_requests_per_second >= 0.2
      for: 120s
      labels: {severity: critical}
    FollowLags: {expr: tiering_follow_lag > 3600, for: 0s, labels: {severity: warning}}
    GatewayDown: {expr: tiering_gateway_unreachable_documents > 0, for: 60s, labels: {severity: critical}}
    GatewayRecalledShareHigh: {expr: tiering_gateway_recalled_share > 0.5, for: 300s, labels: {severity: warning}}
    GatewayRecallsFail: {expr: tiering_gateway_failed_recalls > 0, for: 0s, labels: {severity: critical}}
    LakeObjectDamaged: {expr: tiering_damaged_objects > 0, for: 0s, labels: {severity: critical}}
    LakeObjectRepaired: {expr: tiering_repaired_objects > 0, for: 0s, labels: {severity: warning}}
    MonitorSilent:
      expr: absent(tiering_looked_at_seconds) or time() - tiering_looked_at_seconds > 120
      for: 120s
      labels: {severity: critical}
    QueriesSlow: {expr: tiering_query_execution_time_p95 > 1, for: 300s, labels: {severity: critical}}
    RegionBehind: {expr: tiering_region_lag > 10, for: 0s, labels: {severity: warning}}
    RegionFarBehind: {expr: tiering_region_lag > 30, for: 0s, labels: {severity: critical}}
    ReplicationLags: {expr: tiering_replication_lag > 60, for: 60s, labels: {severity: critical}}
    RunCrashed: {expr: tiering_run_crashed > 0, for: 60s, labels: {severity: warning}}
    RunFailed: {expr: tiering_run_failed > 0, for: 60s, labels: {severity: critical}}
    RunsLate: {expr: tiering_run_delay > 300, for: 600s, labels: {severity: warning}}
    SlowQueries: {expr: tiering_slow_query_count > 10, for: 180s, labels: {severity: warning}}
    StorageFills: {expr: tiering_storage_utilization > 0.8, for: 600s, labels: {severity: warning}}
    StoreSilent: {expr: tiering_silence > 300, for: 0s, labels: {severity: critical}}
    StoresDiverged: {expr: tiering_divergences > 0, for: 0s, labels: {severity: critical}}
    UnitQuarantined: {expr: tiering_dataset_quarantines > 0, for: 0s, labels: {severity: warning}}
    UnusualExpiry: {expr: tiering_unusually_expired_units > 0, for: 0s, labels: {severity: critical}}
    Watchdog:
      expr: vector(1)
      for: null
      labels: {severity: none}
  metrics: [tiering_alert, tiering_archive_gaps, tiering_available_storage_space, tiering_backup_age, tiering_backup_overdue, tiering_cache_hit_ratio, tiering_cache_memory_utilization, tiering_cache_reads_per_second, tiering_connection_pool_utilization, tiering_damaged_objects, tiering_data_freshness, tiering_dataset_quarantines, tiering_disk_io_utilization, tiering_divergences, tiering_drill_age, tiering_error_rate, tiering_eviction_rate, tiering_follow_lag, tiering_gateway_command_rate, tiering_gateway_connections, tiering_gateway_direct_clients, tiering_gateway_failed_recalls, tiering_gateway_recall_rate, tiering_gateway_recalled_share, tiering_gateway_trimmed_documents, tiering_gateway_unreachable_documents, tiering_key_expiration_rate, tiering_late_runs, tiering_platform_bar_age, tiering_proven_backup_age, tiering_quarantined_units, tiering_query_execution_time_p95, tiering_region_lag, tiering_repaired_objects, tiering_replication_lag, tiering_response_time_p95, tiering_run_crashed,
    tiering_run_delay, tiering_run_failed, tiering_silence, tiering_slow_query_count, tiering_storage_latency_p95, tiering_storage_throughput, tiering_storage_utilization, tiering_throughput_requests_per_second, tiering_unusually_expired_units]
policies:
  first release:
    alert_triggers: {class: user_data, compression: null, hot_to_warm: 30d, retention: 7y, state: state, unit: 1mo, warm_to_cold: 2y}
    analysis_results: {class: analysis_results, compression: null, hot_to_warm: 7d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 1y}
    analysis_sessions: {class: analysis_results, compression: null, hot_to_warm: 7d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 1y}
    audit_log: {class: audit_logs, compression: null, hot_to_warm: 1d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 1y}
    chart_images: {class: analysis_results, compression: null, hot_to_warm: null, retention: 7y, state: moves, unit: 1mo, warm_to_cold: null}
    financial_statements: {class: market_data, compression: 7d, hot_to_warm: 7d, retention: 10y, state: moves, unit: 1y, warm_to_cold: 10y}
    index_bars: {class: market_data, compression: 7d, hot_to_warm: 7d, retention: 50y, state: moves, unit: 1y, warm_to_cold: 2y}
    market_bars: {class: market_data, compression: 7d, hot_to_warm: 7d, retention: 10y, state: moves, unit: 1d, warm_to_cold: 2y}
    model_artifacts: {class: analysis_results, compression: null, hot_to_warm: null, retention: 7y, state: moves, unit: 1mo, warm_to_cold: null}
    news: {class: news_data, compression: null, hot_to_warm: 1d, retention: 5y, state: moves, unit: 1d, warm_to_cold: 6mo}
    positions: {class: user_data, compression: null, hot_to_warm: 30d, retention: 7y, state: state, unit: 1mo, warm_to_cold: 2y}
    report_exports: {class: analysis_results, compression: null, hot_to_warm: null, retention: 7y, state: moves, unit: 1mo, warm_to_cold: null}
    research_reports: {class: analysis_results, compression: null, hot_to_warm: 7d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 2y}
    social_posts: {class: social_data, compression: null, hot_to_warm: 4h, retention: 2y, state: moves, unit: 4h, warm_to_cold: 3mo}
    social_sentiment: {class: social_data, compression: null, hot_to_warm: 4h, retention: 2y, state: moves, unit: 4h, warm_to_cold: 3mo}
    technical_indicators: {class: market_data, compression: 7d, hot_to_warm: 7d, retention: 10y, state: moves, unit: 1mo, warm_to_cold: 1y}
    trading_signals: {class: analysis_results, compression: null, hot_to_warm: 7d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 1y}
    user_activity: {class: user_data, compression: null, hot_to_warm: 30d, retention: 7y, state: moves, unit: 1d, warm_to_cold: 2y}
    user_configurations: {class: user_data, compression: null, hot_to_warm: 30d, retention: 7y, state: state, unit: 1mo, warm_to_cold: 2y}
  keys:
    datasets.bars.fingerprint: {default: [], read: true}
    datasets.bars.hot: {default: postgresql}
    datasets.bars.importance: {default: important, read: true}
    datasets.bars.lock: {default: false, read: true}
    datasets.bars.overrides: {default: {}, read: true}
    datasets.bars.sort: {default: [], read: true}
    datasets.bars.state: {default: moves, read: true}
    datasets.bars.storage: {default: {}, read: true}
    datasets.bars.subject: {read: true}
    datasets.bars.suite: {default: default, read: true}
    datasets.bars.wait_for_backup: {default: false, read: true}
    datasets.bars.warm: {default: postgresql}
    datasets.charts.prefix: {read: true}
    datasets.notes.fields: {default: {}, read: true}
    market_data: {read: true}
    news_data.compression: {default: never, read: true}
    news_data.hot_to_warm: {default: never, read: true}
    news_data.retention: {read: true}
    news_data.warm_to_cold: {default: never, read: true}
    placement.residency: {default: 1d, read: true}
    placement.shift_max: {default: 0.5, read: true}
    prices: {}
    sweep.grace: {default: 1d, read: true}
    sweep.undo_window: {default: 1d, read: true}
  sections:
    auto_scaling:
      postgresql_replicas: {max_nodes: 4, min_nodes: 1, scale_in: 0.1, scale_out: 0.9}
      redis_cluster: {max_nodes: 4, min_nodes: 3, scale_in: 0.1, scale_out: 0.9}
    regions: {backups: [b, c], decide: person, failover: 1min, lag: 9s, primary: a, witness: c}
  version: 1106a17ac4ae86bf7c511e1e5f2774ce2b129064fed2e2759bf0d659e14d008b
settings:
  RecoverySettings:
    TIERING_BACKUP_BUCKET: {default: tiering-backup}
    TIERING_BACKUP_DIR: {default: null}
    TIERING_BACKUP_KEY: {required: true}
    TIERING_BACKUP_S3_ACCESS_KEY: {default: ''}
    TIERING_BACKUP_S3_OWNER: {default: ''}
    TIERING_BACKUP_S3_REGION: {default: null}
    TIERING_BACKUP_S3_SECRET_KEY: {default: ''}
    TIERING_BACKUP_S3_URL: {default: null}
    TIERING_EVIDENCE_KEY: {default: null}
    TIERING_NOTIFY_URLS: {default: null}
    TIERING_S3_ACCESS_KEY: {default: ''}
    TIERING_S3_OWNER: {default: ''}
    TIERING_S3_REGION: {default: us-east-1}
    TIERING_S3_SECRET_KEY: {default: ''}
    TIERING_S3_URL: {default: ''}
    TIERING_SCRATCH_DIR: {default: null}
    TIERING_SCRATCH_PG_URL: {default: null}
  RegionSettings:
    TIERING_BACKUP_BUCKET: {default: tiering-backup}
    TIERING_BACKUP_DIR: {default: null}
    TIERING_BACKUP_S3_ACCESS_KEY: {default: ''}
    TIERING_BACKUP_S3_OWNER: {default: ''}
    TIERING_BACKUP_S3_REGION: {default: null}
    TIERING_BACKUP_S3_SECRET_KEY: {default: ''}
    TIERING_BACKUP_S3_URL: {default: null}
    TIERING_FILES_BUCKET: {default: tiering-files}
    TIERING_HOT_MONGO_URL: {default: null}
    TIERING_HOT_PATRONI_URL: {default: null}
    TIERING_HOT_PG_OPERATOR: {default: null}
    TIERING_HOT_PG_URL: {default: null}
    TIERING_LAKE_BUCKET: {default: tiering-lake}
    TIERING_MANUAL_PROMOTION: {default: ''}
    TIERING_REDIS_OPERATOR: {default: null}
    TIERING_REDIS_URL: {default: null}
    TIERING_S3_ACCESS_KEY: {default: ''}
    TIERING_S3_OWNER: {default: ''}
    TIERING_S3_REGION: {default: us-east-1}
    TIERING_S3_SECRET_KEY: {default: ''}
    TIERING_S3_URL: {default: null}
    TIERING_WARM_MONGO_URL: {default: null}
    TIERING_WARM_PATRONI_URL: {default: null}
    TIERING_WARM_PG_OPERATOR: {default: null}
    TIERING_WARM_PG_URL: {default: null}
    TIERING_WITNESS_BUCKET: {default: tiering-witness}
  Settings:
    TIERING_APP_DATA_DIR: {default: null}
    TIERING_BACKUP_BUCKET: {default: tiering-backup}
    TIERING_BACKUP_DIR: {default: null}
    TIERING_BACKUP_KEY: {default: null}
    TIERING_BACKUP_S3_ACCESS_KEY: {default: ''}
    TIERING_BACKUP_S3_OWNER: {default: ''}
    TIERING_BACKUP_S3_REGION: {default: null}
    TIERING_BACKUP_S3_SECRET_KEY: {default: ''}
    TIERING_BACKUP_S3_URL: {default: null}
    TIERING_DASK_SCHEDULER: {default: null}
    TIERING_EVIDENCE_KEY: {default: null}
    TIERING_FAN_OUT: {default: 2}
    TIERING_FILES_BUCKET: {default: tiering-files}
    TIERING_GATEWAY_LISTEN: {default: null}
    TIERING_GATEWAY_RECALL_DOCUMENTS: {default: 250000}
    TIERING_GATEWAY_RECALL_SECONDS: {default: 25}
    TIERING_GATEWAY_TLS_FILE: {default: null}
    TIERING_HOT_MONGO_URL: {default: null}
    TIERING_HOT_PATRONI_URL: {default: null}
    TIERING_HOT_PG_OPERATOR: {default: null}
    TIERING_HOT_PG_URL: {required: true}
    TIERING_JOURNAL_DIR: {default: .tiering-journal}
    TIERING_LAKE_BUCKET: {default: tiering-lake}
    TIERING_LAKE_SERVICE_ADDRESS: {default: null}
    TIERING_LAKE_SERVICE_LISTEN: {default: '127.0.0.1:5445'}
    TIERING_LAKE_SERVICE_READERS: {default: 4}
    TIERING_LAKE_SERVICE_READER_BYTES: {default: 268435456}
    TIERING_LAKE_SERVICE_TLS_FILE: {default: null}
    TIERING_MANUAL_PROMOTION: {default: ''}
    TIERING_MIRROR_INTERVAL_SECONDS: {default: null}
    TIERING_MONITOR_EXTERNAL_URL: {default: null}
    TIERING_MONITOR_FILE: {default: null}
    TIERING_MONITOR_LISTEN: {default: '127.0.0.1:9464'}
    TIERING_MONITOR_LOGIN: {default: null}
    TIERING_MONITOR_URL: {default: null}
    TIERING_NOTIFY_URLS: {default: null}
    TIERING_NO_PROGRESS_SECONDS: {default: 1800}
    TIERING_PLATFORM_URL: {default: null}
    TIERING_POLICIES: {default: deployments/policies.yaml}
    TIERING_PREFECT_POOL: {default: null}
    TIERING_REDIS_OPERATOR: {default: null}
    TIERING_REDIS_URL: {default: null}
    TIERING_REGION: {default: null}
    TIERING_REGIONS_DIR: {default: .}
    TIERING_S3_ACCESS_KEY: {default: ''}
    TIERING_S3_OWNER: {default: ''}
    TIERING_S3_REGION: {default: us-east-1}
    TIERING_S3_SECRET_KEY: {default: ''}
    TIERING_S3_URL: {required: true}
    TIERING_SCRATCH_DIR: {default: null}
    TIERING_SCRATCH_PG_URL: {default: null}
    TIERING_SHIPPED_POLICY: {default: '0.3'}
    TIERING_TRACES: {default: false}
    TIERING_WARMING_BYTES_MAX: {default: 268435456}
    TIERING_WARM_MONGO_URL: {default: null}
    TIERING_WARM_PATRONI_URL: {default: null}
    TIERING_WARM_PG_OPERATOR: {default: null}
    TIERING_WARM_PG_URL: {required: true}
    TIERING_WITNESS_BUCKET: {default: tiering-witness}
