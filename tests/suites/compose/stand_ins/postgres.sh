#!/bin/bash
# As in the real image: root hands the files to the server's user, and a directory without PG_VERSION is initialized.
set -e
[ "$1" = postgres ] || exec "$@"
install -d -m 700 "$PGDATA"
if [ "$UID" = 0 ]; then
    chown -R postgres "$PGDATA" /var/run/postgresql
    exec setpriv --reuid=postgres --regid=postgres --init-groups "$0" "$@"
fi
set -- -k /var/run/postgresql "${@:2}"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb -U "$POSTGRES_USER" --pwfile <(echo "$POSTGRES_PASSWORD") -c listen_addresses='*' $POSTGRES_INITDB_ARGS
    echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
    pg_ctl start -o "$* -c listen_addresses="
    createdb -U "$POSTGRES_USER" "$POSTGRES_DB"
    pg_ctl stop
fi
exec postgres "$@"
