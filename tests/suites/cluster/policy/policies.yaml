shop: {hot_to_warm: 7d, warm_to_cold: 1y, retention: 10y}

# No schedule may move data behind the twin's back, or occupy the workers.
schedules:
  hot-to-warm/shop: off
  warm-to-cold/shop: off
  expire/shop: off
  backup/postgresql-full: off
  backup/mongodb-full: off
  backup/configuration-full: off
  backup/lake-full: off
  dr-drill/tier-1: off
  log-gaps/all: off

disaster_recovery:
  components:
    reporting: {store: lake, min_rows: 1, query: SELECT DISTINCT year(ts) FROM orders}
  tiers:
    1: {components: [postgresql_primary, mongodb, reporting], rto: 1h, rpo: 1d}

backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  mongodb: {full: daily 03:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  configuration: {full: daily 01:30 UTC, retention: 1y}
  lake: {full: every 1h, retention: 30d}

datasets:
  orders: {class: shop, time_column: ts, key: [id, ts], unit: 1d, schema: orders.sql}
  notes: {class: shop, late: accept, hot: mongodb, warm: mongodb, time_column: ts, key: [ts, _id], unit: 1d, fields: {body: text}}
