# Version 18, as the image's own programs that prove backups (EXTRAS=embedded). The operator's archiving stays off:
# ours follows the log, and two that both believe they own it are worse than one.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: postgres}
spec:
  instances: 2
  imageName: ghcr.io/cloudnative-pg/postgresql:18.3
  resources: {requests: {cpu: 1}} # what a replica's use is a share of
  storage: {size: 100Gi}
  bootstrap:
    initdb: {database: trading, owner: tiering, secret: {name: postgres}}
  managed:
    roles:
      - name: tiering
        ensure: present
        login: true
        replication: true # backups, and the log
        createdb: true
        inRoles: [pg_monitor, pg_checkpoint, pg_signal_backend]
        passwordSecret: {name: postgres}
  postgresql:
    parameters:
      max_connections: "200"
      max_locks_per_transaction: "512"
      max_slot_wal_keep_size: 20GB # a follower that stays away does not fill the disk
      summarize_wal: "on" # incremental backups
      tiering.replicas: "postgres-*" # these may be read
      track_commit_timestamp: "on"
      wal_receiver_status_interval: 1s
    pg_hba: [host replication tiering all scram-sha-256]
---
apiVersion: postgresql.cnpg.io/v1
kind: Database
metadata: {name: prefect}
spec:
  cluster: {name: postgres}
  name: prefect
  owner: tiering
  extensions: [{name: pg_trgm}]
