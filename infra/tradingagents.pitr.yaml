# Makes the MongoDB of TradingAgents-CN a replica set of one member, whose oplog Tiering archives for PITR.
# Copy it to the platform's directory as docker-compose.pitr.yml. docs/tradingagents/recovery.md has the way back.
services:
  mongodb:
    entrypoint: # a set with users needs a key file; no other member has to know the key
      - sh
      - -ec
      - |
        (umask 077 && head -c 48 /dev/urandom | base64 > /data/configdb/members.key)
        exec docker-entrypoint.sh "$$@"
      - sh
    command: mongod --replSet rs0 --keyFile /data/configdb/members.key --oplogSize 2048
    healthcheck: # passes when the set takes writes, and otherwise initiates it
      test: |
        shell="$$(command -v mongo || echo mongosh) --quiet mongodb:27017/admin"
        $$shell --eval 'quit(db.isMaster().ismaster ? 0 : 1)' && exit
        printf '%s\n' "$$MONGO_INITDB_ROOT_PASSWORD" | $$shell --username "$$MONGO_INITDB_ROOT_USERNAME" \
          --eval 'rs.initiate({_id: "rs0", members: [{_id: 0, host: "mongodb:27017"}]})'
        exit 1
      interval: 10s
      timeout: 2m
      retries: 30
