# A server with CloudNativePG's paths, TLS and default parameters. controller.py passes on what the Cluster sets.
mkdir -p /controller/{run,log,certificates}
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=postgres-rw \
  -keyout /controller/certificates/server.key -out /controller/certificates/server.crt 2> /dev/null
chmod 600 /controller/certificates/server.key

configure() {
  cat > "$PGDATA/custom.conf" << END
listen_addresses = '*'
cluster_name = 'postgres'
archive_mode = on
archive_command = '/bin/true /controller/manager wal-archive %p'
archive_timeout = 5min
wal_level = logical
wal_log_hints = on
wal_keep_size = 512MB
wal_sender_timeout = 5s
max_replication_slots = 32
max_worker_processes = 32
log_directory = '/controller/log'
unix_socket_directories = '/controller/run'
ssl = on
ssl_cert_file = '/controller/certificates/server.crt'
ssl_key_file = '/controller/certificates/server.key'
ssl_min_protocol_version = 'TLSv1.3'
$PARAMETERS
END
  printf '%s\n' 'local all all trust' "$RULES" 'host all all all scram-sha-256' > "$PGDATA/pg_hba.conf"
}

if [ ! -s "$PGDATA/PG_VERSION" ] && [ -n "$COPY_FROM" ]; then
  until PGPASSWORD=$PASSWORD pg_basebackup -w -D "$PGDATA" -d "$COPY_FROM connect_timeout=5"; do sleep 5; done
  configure
elif [ ! -s "$PGDATA/PG_VERSION" ]; then
  initdb -U postgres --encoding UTF8 --lc-collate C --lc-ctype C
  echo "include 'custom.conf'" >> "$PGDATA/postgresql.conf"
  configure
  pg_ctl start -o '-c listen_addresses='
  psql -U postgres -v ON_ERROR_STOP=1 << END
CREATE ROLE tiering LOGIN REPLICATION CREATEDB PASSWORD '$PASSWORD' IN ROLE $IN_ROLES;
CREATE DATABASE trading OWNER tiering;
CREATE DATABASE prefect OWNER tiering;
\c prefect
CREATE EXTENSION pg_trgm;
END
  pg_ctl stop
fi
chmod 700 "$PGDATA"
exec postgres
