#!/bin/bash
# As in the real image: root hands the files to the server's user, and only a directory without data gets the root user.
set -e
if [[ $UID = 0 && $1 = mongo* ]]; then
    [ "$1" != mongod ] || chown -R mongodb /data/db /data/configdb
    exec setpriv --reuid=mongodb --regid=mongodb --init-groups "$0" "$@"
fi
[ "$1" = mongod ] || exec "$@"
if [[ $MONGO_INITDB_ROOT_USERNAME && ! -e /data/db/WiredTiger && ! -e /data/db/journal && ! -e /data/db/storage.bson ]]; then
    mongod --bind_ip 127.0.0.1 --fork --logpath /tmp/first-start.log
    mongosh --quiet 'mongodb://127.0.0.1/admin?serverSelectionTimeoutMS=60000' --eval '
        const {MONGO_INITDB_ROOT_USERNAME: user, MONGO_INITDB_ROOT_PASSWORD: pwd} = process.env;
        db.createUser({user, pwd, roles: ["root"]})'
    mongod --shutdown
fi
exec "$@" --bind_ip_all ${MONGO_INITDB_ROOT_USERNAME:+--auth}
