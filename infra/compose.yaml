# The stack in containers, for machines with Docker (docs/optional/containers.md):
#   python3 infra/make_env.py                                                   writes passwords and settings to .env
#   docker compose --env-file .env -f infra/compose.yaml up -d                  the stores and the Prefect server only
#   docker compose --env-file .env -f infra/compose.yaml --profile app up -d    also the installation, worker and services
# To recover from backups, see docs/runbooks/compose.md.
name: tiering

x-logging: &logging {driver: json-file, options: {max-size: 10m, max-file: "3"}} # by default, Docker never rotates logs

# Docker gives the proxy of ~/.docker/config.json to every container. This is for those that need none.
x-no-proxy: &no-proxy {http_proxy: "", https_proxy: "", HTTP_PROXY: "", HTTPS_PROXY: ""}

x-redis: &redis
  image: &redis-image redis:8.8
  network_mode: host # a cluster announces its nodes' addresses, which must be the same inside and outside
  command: # the umask lets the worker read the append-only files; the password stays out of the arguments
    - sh
    - -ec
    - |
      umask 022 && mkdir -p /data/$$PORT
      password=$$(printf %s "$$REDIS_PASSWORD" | sed 's/["\\]/\\&/g')
      exec redis-server - --port $$PORT --bind 127.0.0.1 --dir /data/$$PORT --cluster-enabled yes \
        --maxmemory "${TIERING_REDIS_MAXMEMORY:-64mb}" \
        --maxmemory-policy "${TIERING_REDIS_MAXMEMORY_POLICY:-volatile-lru}" --appendonly yes --appendfsync everysec <<END
      requirepass "$$password"
      masterauth "$$password"
      END
  volumes: ["redis:/data"]
  restart: unless-stopped
  logging: *logging

x-health: &health {interval: 60s, timeout: 60s, retries: 2, start_period: 2m} # each check costs a CPU second

x-app: &app
  image: tiering:${TIERING_VERSION:-0.10.0}
  profiles: [app]
  network_mode: host # reaches the stores at the same addresses as programs on the host
  read_only: true
  logging: *logging
  volumes:
    - /tmp
    - &scratch ${TIERING_SCRATCH_DIR:-scratch}:/var/tmp # test restores, exports and the monitor's history
    - &backups ${TIERING_BACKUP_DIR:-/dev/null}:${TIERING_BACKUP_DIR:-/mnt/no-backup-directory}
    - &policy ../deployments/policies.yaml:/app/deployments/policies.yaml:ro
    - &own-files ../deployments/own:/app/deployments/own:ro # the suites and SQL files that your policy names
    - ../prefect.yaml:/app/prefect.yaml:ro
    - redis:/data:ro # for AOF backups, at the same path as in the Redis containers
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment: # a variable without a value is passed through if it is set
    AWS_ACCESS_KEY_ID:
    AWS_SECRET_ACCESS_KEY:
    AWS_SESSION_TOKEN:
    AWS_DEFAULT_REGION:
    AWS_EC2_METADATA_DISABLED:
    PREFECT_API_URL: ${PREFECT_API_URL:-http://127.0.0.1:4200/api}
    PREFECT_API_AUTH_STRING:
    PREFECT_API_KEY:
    PREFECT_UI_URL:
    PREFECT_PLUGINS_ENABLED: "true" # ours keeps the command `prefect` from reaching its server through a proxy
    PREFECT_PLUGINS_ALLOW: tiering
    SERVICES: ${SERVICES:-monitor postgresql-log mongodb-log platform-log heartbeat log-gaps housekeeping lake-service}
    TIERING_HOT_PG_URL:
    TIERING_WARM_PG_URL:
    TIERING_HOT_MONGO_URL:
    TIERING_WARM_MONGO_URL:
    TIERING_REDIS_URL:
    TIERING_S3_URL:
    TIERING_S3_ACCESS_KEY:
    TIERING_S3_SECRET_KEY:
    TIERING_S3_REGION:
    TIERING_LAKE:
    TIERING_AZURE_CONNECTION_STRING:
    TIERING_BACKUP_AZURE_CONNECTION_STRING:
    TIERING_LAKE_BUCKET:
    TIERING_BACKUP_BUCKET:
    TIERING_BACKUP_S3_URL:
    TIERING_BACKUP_S3_ACCESS_KEY:
    TIERING_BACKUP_S3_SECRET_KEY:
    TIERING_BACKUP_S3_REGION:
    TIERING_BACKUP_DIR:
    TIERING_BACKUP_KEY:
    TIERING_SCRATCH_DIR: /var/tmp
    TIERING_SCRATCH_PG_URL:
    TIERING_FILES_BUCKET:
    TIERING_ICEBERG_CATALOGS:
    TIERING_NOTIFY_URLS:
    TIERING_PING_URL:
    TIERING_PLATFORM_URL:
    TIERING_EVIDENCE_KEY:
    TIERING_WARMING_BYTES_MAX:
    TIERING_TRACES:
    TIERING_PREFECT_POOL:
    TIERING_FAN_OUT:
    TIERING_NO_PROGRESS_SECONDS:
    TIERING_ARCHIVE_INTERVAL_SECONDS:
    TIERING_BACKUP_REREAD_PERCENT:
    TIERING_BACKUP_OUTAGE_SECONDS:
    TIERING_BACKUP_UPLOAD_BYTES_PER_SECOND:
    TIERING_BACKUP_DOWNLOAD_BYTES_PER_SECOND:
    TIERING_DASK_SCHEDULER:
    TIERING_MONITOR_LISTEN:
    TIERING_MONITOR_LOGIN:
    TIERING_MONITOR_URL:
    TIERING_MONITOR_EXTERNAL_URL:
    TIERING_MONITOR_FILE: ${TIERING_MONITOR_FILE:-/var/tmp/monitor.npz}
    TIERING_REGION:
    TIERING_REGIONS_DIR:
    TIERING_WITNESS_BUCKET:
    TIERING_HOT_PATRONI_URL:
    TIERING_WARM_PATRONI_URL:
    TIERING_HOT_PG_OPERATOR:
    TIERING_WARM_PG_OPERATOR:
    TIERING_REDIS_OPERATOR:
    TIERING_SHIPPED_POLICY: # read only by tiering/upgrade/
    TIERING_S3_OWNER:
    TIERING_BACKUP_S3_OWNER:
    TIERING_GATEWAY_LISTEN:
    TIERING_GATEWAY_TLS_FILE:
    TIERING_GATEWAY_RECALL_DOCUMENTS:
    TIERING_GATEWAY_RECALL_SECONDS:
    TIERING_LAKE_SERVICE_LISTEN:
    TIERING_LAKE_SERVICE_ADDRESS:
    TIERING_LAKE_SERVICE_TLS_FILE:
    TIERING_LAKE_SERVICE_READERS:
    TIERING_LAKE_SERVICE_READER_BYTES:
    TIERING_MANUAL_PROMOTION:
    TIERING_MIRROR_INTERVAL_SECONDS:
    # The other lines of .env, and those that have another value above, for the configuration backup.
    HOST_ENV_POSTGRES_IMAGE: ${POSTGRES_IMAGE:-}
    HOST_ENV_POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-}
    HOST_ENV_MONGO_VERSION: ${MONGO_VERSION:-}
    HOST_ENV_MONGO_PASSWORD: ${MONGO_PASSWORD:-}
    HOST_ENV_MONGO_PORT: ${MONGO_PORT:-}
    HOST_ENV_REDIS_PASSWORD: ${REDIS_PASSWORD:-}
    HOST_ENV_S3_SECRET_KEY: ${S3_SECRET_KEY:-}
    HOST_ENV_PREFECT_SERVER_API_AUTH_STRING: ${PREFECT_SERVER_API_AUTH_STRING:-}
    HOST_ENV_PREFECT_SERVER_DATABASE_CONNECTION_URL: ${PREFECT_SERVER_DATABASE_CONNECTION_URL:-}
    HOST_ENV_PREFECT_PLUGINS_ENABLED: ${PREFECT_PLUGINS_ENABLED:-}
    HOST_ENV_PREFECT_PLUGINS_ALLOW: ${PREFECT_PLUGINS_ALLOW:-}
    HOST_ENV_EXTRAS: ${EXTRAS:-}
    HOST_ENV_SERVICES: ${SERVICES:-}
    HOST_ENV_GATEWAY_PLATFORM_URL: ${GATEWAY_PLATFORM_URL:-}
    HOST_ENV_PLATFORM_NETWORK: ${PLATFORM_NETWORK:-}
    HOST_ENV_TIERING_REDIS_MAXMEMORY: ${TIERING_REDIS_MAXMEMORY:-}
    HOST_ENV_TIERING_REDIS_MAXMEMORY_POLICY: ${TIERING_REDIS_MAXMEMORY_POLICY:-}
    HOST_ENV_TIERING_SCRATCH_DIR: ${TIERING_SCRATCH_DIR:-}
    HOST_ENV_TIERING_MONITOR_FILE: ${TIERING_MONITOR_FILE:-}

services:
  # A volume stays with the major version that wrote it, so .env names the images of PostgreSQL and MongoDB.
  # The defaults here are for an older .env, which does not.
  postgres:
    image: &postgres-image ${POSTGRES_IMAGE:-timescale/timescaledb:2.29.2-pg17}
    environment:
      POSTGRES_USER: tiering
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD}
      POSTGRES_DB: trading
      PGDATA: /var/lib/postgresql/data
      # This locale is the same on every machine that may have to restore a backup.
      POSTGRES_INITDB_ARGS: --encoding=UTF8 --locale=C --locale-provider=builtin --builtin-locale=C.UTF-8 --data-checksums
    entrypoint:
      - sh
      - -ec
      - |
        # A recovered database has the password of its own time. It gets the one in .env when it has replayed its WAL.
        if [ -e "$$PGDATA/recovery.signal" ] || [ -e /tmp/login.sql ]; then
          printf '%s\n' '\getenv password POSTGRES_PASSWORD' \
            'SET log_statement = none; SET log_min_error_statement = panic; SET log_min_duration_statement = -1;' \
            "SET synchronous_commit = local; ALTER ROLE tiering PASSWORD :'password';" > /tmp/login.sql
          (until pg_isready -q -U tiering -d trading; do sleep 1; done
           psql -qw -U tiering -d trading -f /tmp/login.sql || true; rm /tmp/login.sql) &
        fi
        # The image's pg_hba.conf allows no replication from outside the container.
        printf 'include %s\nhost replication tiering all scram-sha-256\n' "$$PGDATA/pg_hba.conf" > /tmp/pg_hba.conf
        exec docker-entrypoint.sh "$$@"
      - sh
    command: >-
      postgres -c hba_file=/tmp/pg_hba.conf -c wal_level=replica -c max_wal_size=2GB -c max_slot_wal_keep_size=8GB
      -c max_connections=200 -c max_locks_per_transaction=512 -c track_commit_timestamp=on -c summarize_wal=on
      -c timezone=UTC
    shm_size: 1gb # parallel queries need more than Docker's 64 MB
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck: # over TCP, because the temporary server of the first start answers on the socket
      test: [CMD, sh, -c, "pg_isready -h 127.0.0.1 -U tiering -d trading && test ! -e /tmp/login.sql"]
      interval: 2s
      retries: 43200 # a recovery may replay WAL for hours
    stop_grace_period: 1m
    restart: unless-stopped
    logging: *logging

  redis-1: {<<: *redis, environment: {PORT: 7001, REDIS_PASSWORD: "${REDIS_PASSWORD:?set REDIS_PASSWORD}"}}
  redis-2: {<<: *redis, environment: {PORT: 7002, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-3: {<<: *redis, environment: {PORT: 7003, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-4: {<<: *redis, environment: {PORT: 7004, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-5: {<<: *redis, environment: {PORT: 7005, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}
  redis-6: {<<: *redis, environment: {PORT: 7006, REDIS_PASSWORD: "${REDIS_PASSWORD}"}}

  redis-cluster: # creates the cluster once, and exits when every node serves it
    image: *redis-image
    network_mode: host
    depends_on: [redis-1, redis-2, redis-3, redis-4, redis-5, redis-6]
    environment: {REDISCLI_AUTH: "${REDIS_PASSWORD}", PORTS: 7001 7002 7003 7004 7005 7006}
    command:
      - sh
      - -ec
      - |
        await() {
          for port in $$PORTS; do
            until redis-cli -p $$port $$1 2>&1 | grep -q $$2; do
              [ $$((waited += 1)) -lt 300 ] || { echo "Redis on port $$port does not answer $$1 with $$2"; exit 1; }
              sleep 1
            done
          done
        }
        await ping PONG
        if redis-cli -p 7001 cluster info | grep -qw cluster_known_nodes:1; then
          redis-cli --cluster create $$(printf '127.0.0.1:%s ' $$PORTS) --cluster-replicas 1 --cluster-yes
        fi
        await 'cluster info' cluster_state:ok

  mongo: # a replica set of one member, because PITR needs an oplog
    image: &mongo-image mongo:${MONGO_VERSION:-8.3}
    environment:
      MONGO_INITDB_ROOT_USERNAME: tiering
      MONGO_INITDB_ROOT_PASSWORD: ${MONGO_PASSWORD:?set MONGO_PASSWORD}
      # This turns off TCMalloc's per-CPU caches, with which MongoDB 8 does not start on Linux 6.19 to 7.0.13.
      GLIBC_TUNABLES: glibc.pthread.rseq=1
    entrypoint: # a set with users needs a key file; no other member has to know the key
      - sh
      - -ec
      - |
        (umask 077 && head -c 48 /dev/urandom | base64 > /data/configdb/members.key)
        exec docker-entrypoint.sh "$$@"
      - sh
    command: >-
      mongod --port ${MONGO_PORT:-27017} --replSet rs0 --keyFile /data/configdb/members.key
      --setParameter shutdownTimeoutMillisForSignaledShutdown=0
    ports: ["127.0.0.1:${MONGO_PORT:-27017}:${MONGO_PORT:-27017}"]
    volumes: ["mongo:/data/db"]
    stop_grace_period: 1m
    restart: unless-stopped
    logging: *logging

  mongo-replica-set: # initiates the set once, and exits when it has a primary
    image: *mongo-image
    depends_on: [mongo]
    environment: {MONGO_PASSWORD: "${MONGO_PASSWORD}"}
    command:
      - mongosh
      - --nodb
      - --quiet
      - --eval
      - |
        disableTelemetry();
        for (let admin, attempt = 1; ; attempt++) {
          try {
            admin = admin || connect("mongodb://mongo:${MONGO_PORT:-27017}/admin?directConnection=true");
            admin.auth("tiering", process.env.MONGO_PASSWORD);
            const hello = admin.hello();
            if (hello.setName && hello.isWritablePrimary) break;
            // Clients connect to this address, which is the same in the container and on the host.
            const members = [{_id: 0, host: "127.0.0.1:${MONGO_PORT:-27017}"}];
            if (!hello.setName) admin.runCommand({replSetInitiate: {_id: "rs0", members}});
            throw new Error("the replica set has no primary");
          } catch (error) {
            if (attempt === 300 || error.codeName === "AuthenticationFailed") throw error;
            sleep(1000);
          }
        }

  s3: # `tiering install` creates the buckets; those that SeaweedFS creates have neither versioning nor Object Lock
    image: chrislusf/seaweedfs:4.48
    command: mini -dir=/data -master.telemetry=false -s3.autoCreateBucket=false
    environment:
      <<: *no-proxy
      AWS_ACCESS_KEY_ID: tiering
      AWS_SECRET_ACCESS_KEY: ${S3_SECRET_KEY:?set S3_SECRET_KEY}
    ports: ["127.0.0.1:8333:8333"]
    volumes: ["s3:/data"]
    healthcheck: {test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8333/healthz"], interval: 2s, retries: 300}
    restart: unless-stopped
    logging: *logging

  prefect:
    image: prefecthq/prefect:3.10.0-python3.14
    command: prefect server start --host 0.0.0.0
    environment:
      PREFECT_SERVER_DATABASE_CONNECTION_URL: postgresql+asyncpg://tiering:${POSTGRES_PASSWORD}@postgres/prefect
      PREFECT_SERVER_API_AUTH_STRING: # login for the API and UI; if unset, there is no authentication
      PREFECT_SERVER_UI_API_URL: /api # at whichever address the browser has reached the UI
      # On a busy machine, the database exceeds the default timeouts of 5 and 10 seconds.
      PREFECT_SERVER_DATABASE_CONNECTION_TIMEOUT: "30"
      PREFECT_SERVER_DATABASE_TIMEOUT: "60"
      PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED: events,flow_runs # runs are kept for 90 days; by default, forever
      PREFECT_SERVER_ANALYTICS_ENABLED: "false"
      PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT: "false"
      DO_NOT_TRACK: "1"
    depends_on: {prefect-database: {condition: service_completed_successfully}}
    ports: ["127.0.0.1:4200:4200"]
    healthcheck:
      test: [CMD, env, "no_proxy=*", python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:4200/api/health')"]
      interval: 5s
      timeout: 10s
      retries: 60
    restart: unless-stopped
    logging: *logging

  prefect-database: # creates Prefect's database once, then exits
    image: *postgres-image
    depends_on: {postgres: {condition: service_healthy}}
    environment: {PGPASSWORD: "${POSTGRES_PASSWORD}"}
    command: >-
      sh -c 'psql -h postgres -U tiering -d trading -c "CREATE DATABASE prefect" || true;
      psql -h postgres -U tiering -d prefect -c "CREATE EXTENSION IF NOT EXISTS pg_trgm"'

  recover: # restores the volumes from the backups, between `compose down` and `compose up -d`
    <<: *app
    profiles: [recovery]
    volumes: [/tmp, *scratch, *backups, *policy, *own-files, "postgres:/var/lib/postgresql/data"]
    # It needs rights to the files of PostgreSQL's user, which Docker gives only to root. It then becomes our user,
    # because an NFS server does not let root into the backup directory.
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, SETGID, SETPCAP, SETUID]
    entrypoint: >-
      setpriv --reuid=10001 --regid=10001 --clear-groups --securebits=+no_setuid_fixup
      --inh-caps=+chown,+dac_override,+fowner --ambient-caps=+chown,+dac_override,+fowner
      tiering recover-compose
    command: [--help]
    depends_on: &other-stores
      redis-cluster: {condition: service_completed_successfully}
      mongo-replica-set: {condition: service_completed_successfully}
      s3: {condition: service_healthy}
    init: true

  finish-recovery: # after `recover`, reconciles the stores and takes new backups; otherwise exits at once
    <<: *app
    command: [sh, -c, "test ! -e /var/tmp/recovery.json || exec tiering recover-compose --finish"]
    depends_on:
      <<: *other-stores
      postgres: {condition: service_healthy}
    init: true

  install: # creates schemas, tables, buckets, the work pool and deployments, then exits; runs at every `up`
    <<: *app
    build: {context: .., dockerfile: infra/Dockerfile, args: {EXTRAS: "${EXTRAS-embedded}"}}
    command: [sh, -c, tiering install && exec python -m deployments.apply /app]
    depends_on:
      <<: *other-stores
      postgres: {condition: service_healthy}
      prefect: {condition: service_healthy}
      finish-recovery: {condition: service_completed_successfully}

  worker:
    <<: *app
    command: [python, -m, deployments.worker, --limit, "4", --check-settings]
    healthcheck: {<<: *health, test: [CMD, python, -m, deployments.health, worker]}
    depends_on: {install: {condition: service_completed_successfully}}
    restart: unless-stopped
    init: true
    stop_grace_period: 2m # it ends its runs in Prefect

  services: # the monitor, the WAL and oplog archivers and the heartbeat; SERVICES replaces the list
    <<: *app
    command: [sh, -c, exec python -m deployments.resident --home /tmp/prefect $$SERVICES]
    healthcheck: {<<: *health, test: [CMD, python, -m, deployments.health, services]}
    depends_on: {install: {condition: service_completed_successfully}}
    restart: unless-stopped
    init: true
    stop_grace_period: 30s

  prometheus: # port 9090. It needs the password alone in a file, so it is cut from the monitor's user:password
    image: prom/prometheus:v3.13.2
    profiles: [monitoring]
    network_mode: host
    entrypoint: [sh, -c, 'umask 077 && printf %s "$${TIERING_MONITOR_LOGIN#*:}" > /tmp/password && exec prometheus "$$@"', sh]
    command: [--config.file=/etc/prometheus/prometheus.yaml, --web.listen-address=127.0.0.1:9090, --storage.tsdb.path=/prometheus]
    environment: {TIERING_MONITOR_LOGIN: "${TIERING_MONITOR_LOGIN:-}"}
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    restart: unless-stopped
    logging: *logging

  grafana: # port 3000, with the Tiering dashboard; uses the monitor's login
    image: grafana/grafana:13.1.2
    profiles: [monitoring]
    network_mode: host
    entrypoint: [sh, -c, 'GF_SECURITY_ADMIN_USER="$${LOGIN%%:*}" GF_SECURITY_ADMIN_PASSWORD="$${LOGIN#*:}" exec /run.sh']
    environment:
      <<: *no-proxy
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
    logging: *logging

volumes:
  postgres:
  redis:
  mongo:
  s3:
  scratch:
  prometheus:
  grafana:
