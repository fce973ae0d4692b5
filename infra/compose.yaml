# The stack in containers, for machines with Docker (docs/guides/deployment.md):
#   docker compose -f infra/compose.yaml up -d                  the stores and the Prefect server only
#   docker compose -f infra/compose.yaml --profile app up -d    also the installation job, worker and services
# Passwords and TIERING_* variables come from the environment or .env, which `python3 infra/make_env.py` writes.
name: tiering

x-redis: &redis
  image: &redis-image redis:8.8.0
  network_mode: host # a cluster announces its nodes' addresses, which must be the same inside and outside
  restart: unless-stopped

x-app: &app
  image: tiering:${TIERING_VERSION:-0.1.0}
  profiles: [app]
  network_mode: host # reaches the stores at the same addresses as programs on the host
  read_only: true
  volumes:
    - /tmp # scratch space: one lake file for each unit being exported
    - ../deployments/policies.yaml:/app/deployments/policies.yaml:ro
    - ../prefect.yaml:/app/prefect.yaml:ro
    # - /mnt/backups:/mnt/backups # with TIERING_BACKUP_DIR=/mnt/backups
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment: # a variable without a value is passed through if it is set
    PREFECT_API_URL: ${PREFECT_API_URL:-http://127.0.0.1:4200/api}
    PREFECT_API_AUTH_STRING:
    PREFECT_API_KEY:
    SERVICES: ${SERVICES:-monitor heartbeat log-gaps}
    TIERING_HOT_PG_URL:
    TIERING_WARM_PG_URL:
    TIERING_HOT_MONGO_URL:
    TIERING_WARM_MONGO_URL:
    TIERING_REDIS_URL:
    TIERING_S3_URL:
    TIERING_S3_ACCESS_KEY:
    TIERING_S3_SECRET_KEY:
    TIERING_S3_REGION:
    TIERING_LAKE_BUCKET:
    TIERING_BACKUP_BUCKET:
    TIERING_BACKUP_S3_URL:
    TIERING_BACKUP_S3_ACCESS_KEY:
    TIERING_BACKUP_S3_SECRET_KEY:
    TIERING_BACKUP_S3_REGION:
    TIERING_BACKUP_DIR:
    TIERING_BACKUP_KEY:
    TIERING_FILES_BUCKET:
    TIERING_NOTIFY_URLS:
    TIERING_PLATFORM_URL:
    TIERING_EVIDENCE_KEY:
    TIERING_WARMING_BYTES_MAX:
    TIERING_TRACES:
    TIERING_PREFECT_POOL:
    TIERING_FAN_OUT:
    TIERING_NO_PROGRESS_SECONDS:
    TIERING_DASK_SCHEDULER:
    TIERING_MONITOR_LISTEN:
    TIERING_MONITOR_LOGIN:
    TIERING_MONITOR_URL:
    TIERING_MONITOR_EXTERNAL_URL:
    TIERING_MONITOR_FILE:
    TIERING_REGION:
    TIERING_REGIONS_DIR:
    TIERING_WITNESS_BUCKET:
    TIERING_HOT_PATRONI_URL:
    TIERING_WARM_PATRONI_URL:
    TIERING_HOT_PG_OPERATOR:
    TIERING_WARM_PG_OPERATOR:
    TIERING_REDIS_OPERATOR:

services:
  postgres:
    image: &postgres-image timescale/timescaledb:2.29.2-pg17
    environment:
      POSTGRES_USER: tiering
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD}
      POSTGRES_DB: trading
    command: >-
      postgres -c shared_preload_libraries=timescaledb -c wal_level=replica -c max_wal_size=2GB -c max_connections=200
      -c max_locks_per_transaction=512 -c track_commit_timestamp=on -c summarize_wal=on -c timezone=UTC
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck: {test: ["CMD", "pg_isready", "-U", "tiering", "-d", "trading"], interval: 2s, retries: 30}
    restart: unless-stopped

  redis-1: {<<: *redis, command: &node [sh, -c, 'exec redis-server --port $$PORT --bind 127.0.0.1 --cluster-enabled yes --cluster-config-file nodes-$$PORT.conf --maxmemory 64mb --maxmemory-policy volatile-lru --appendonly yes --appendfsync everysec --requirepass "$$REDIS_PASSWORD" --masterauth "$$REDIS_PASSWORD"'], environment: {PORT: 7001, REDIS_PASSWORD: "${REDIS_PASSWORD:?set REDIS_PASSWORD}"}}
  redis-2: {<<: *redis, command: *node, environment: {PORT: 7002, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-3: {<<: *redis, command: *node, environment: {PORT: 7003, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-4: {<<: *redis, command: *node, environment: {PORT: 7004, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-5: {<<: *redis, command: *node, environment: {PORT: 7005, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-6: {<<: *redis, command: *node, environment: {PORT: 7006, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}

  redis-cluster: # creates the cluster once, then exits
    image: *redis-image
    network_mode: host
    depends_on: [redis-1, redis-2, redis-3, redis-4, redis-5, redis-6]
    environment: {REDISCLI_AUTH: "${REDIS_PASSWORD}"}
    command: >-
      sh -c 'until redis-cli -p 7006 ping; do sleep 1; done; redis-cli -p 7001 cluster info | grep -q cluster_state:ok ||
      redis-cli --cluster create 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003 127.0.0.1:7004 127.0.0.1:7005
      127.0.0.1:7006 --cluster-replicas 1 --cluster-yes'

  mongo:
    image: mongo:${MONGO_VERSION:-8.3.11} # data from an older mongo:8 may have to be opened by that version first
    environment:
      MONGO_INITDB_ROOT_USERNAME: tiering
      MONGO_INITDB_ROOT_PASSWORD: ${MONGO_PASSWORD:?set MONGO_PASSWORD}
    ports: ["127.0.0.1:27017:27017"]
    volumes: ["mongo:/data/db"]
    restart: unless-stopped

  s3:
    image: chrislusf/seaweedfs:4.48
    command: mini -dir=/data -master.telemetry=false -bucket=tiering-lake,tiering-backup
    environment:
      AWS_ACCESS_KEY_ID: tiering
      AWS_SECRET_ACCESS_KEY: ${S3_SECRET_KEY:?set S3_SECRET_KEY}
    ports: ["127.0.0.1:8333:8333"]
    volumes: ["s3:/data"]
    restart: unless-stopped

  prefect:
    image: prefecthq/prefect:3.8.8-python3.11
    command: prefect server start --host 0.0.0.0
    environment:
      PREFECT_SERVER_DATABASE_CONNECTION_URL: postgresql+asyncpg://tiering:${POSTGRES_PASSWORD}@postgres/prefect
      PREFECT_SERVER_API_AUTH_STRING: # login for the API and UI; if unset, there is no authentication
      PREFECT_SERVER_ANALYTICS_ENABLED: "false"
      PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT: "false"
      DO_NOT_TRACK: "1"
    depends_on: {prefect-database: {condition: service_completed_successfully}}
    ports: ["127.0.0.1:4200:4200"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:4200/api/health')"]
      interval: 5s
      timeout: 10s
      retries: 60
    restart: unless-stopped

  prefect-database: # creates Prefect's database once, then exits
    image: *postgres-image
    depends_on: {postgres: {condition: service_healthy}}
    environment: {PGPASSWORD: "${POSTGRES_PASSWORD}"}
    command: >-
      sh -c 'psql -h postgres -U tiering -d trading -c "CREATE DATABASE prefect" || true;
      psql -h postgres -U tiering -d prefect -c "CREATE EXTENSION IF NOT EXISTS pg_trgm"'

  install: # creates schemas, tables, buckets, the work pool and deployments, then exits; runs at every `up`
    <<: *app
    build: {context: .., dockerfile: infra/Dockerfile}
    command: [sh, -c, tiering install && exec python -m deployments.apply /app]
    depends_on:
      postgres: {condition: service_healthy}
      prefect: {condition: service_healthy}
      redis-cluster: {condition: service_completed_successfully}
      mongo: {condition: service_started}
      s3: {condition: service_started}

  worker:
    <<: *app
    command: [python, -m, deployments.worker, --limit, "4"]
    depends_on: {install: {condition: service_completed_successfully}}
    restart: unless-stopped
    init: true
    stop_grace_period: 30s

  services: # the monitor and the heartbeat; set SERVICES to run more (docs/guides/deployment.md)
    <<: *app
    command: [sh, -c, exec python -m deployments.resident --home /tmp/prefect $$SERVICES]
    depends_on: {install: {condition: service_completed_successfully}}
    restart: unless-stopped
    init: true
    stop_grace_period: 30s

  prometheus: # port 9090. It needs the password alone in a file, so it is cut from the monitor's user:password
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    network_mode: host
    entrypoint: [sh, -c, 'umask 077 && printf %s "$${TIERING_MONITOR_LOGIN#*:}" > /tmp/password && exec prometheus "$$@"', sh]
    command: [--config.file=/etc/prometheus/prometheus.yaml, --web.listen-address=127.0.0.1:9090, --storage.tsdb.path=/prometheus]
    environment: {TIERING_MONITOR_LOGIN: "${TIERING_MONITOR_LOGIN:-}"}
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    restart: unless-stopped

  grafana: # port 3000, with the Tiering dashboard; uses the monitor's login
    image: grafana/grafana:12.0.2
    profiles: [monitoring]
    network_mode: host
    entrypoint: [sh, -c, 'GF_SECURITY_ADMIN_USER="$${LOGIN%%:*}" GF_SECURITY_ADMIN_PASSWORD="$${LOGIN#*:}" exec /run.sh']
    environment:
      LOGIN: ${TIERING_MONITOR_LOGIN:-}
      GF_SERVER_HTTP_ADDR: 127.0.0.1
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_NEWS_NEWS_FEED_ENABLED: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/tiering.json:/etc/dashboards/tiering.json:ro
      - grafana:/var/lib/grafana
    restart: unless-stopped

volumes:
  postgres:
  mongo:
  s3:
  prometheus:
  grafana:
