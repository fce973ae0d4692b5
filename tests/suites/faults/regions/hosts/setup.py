"""Set the hosts up as docs/optional/regions.md describes, with the privileges that the manual lists and no others."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from botocore.exceptions import ClientError

from tests.suites.faults.regions.hosts.host import PASSWORD, Host, wait_for
from tiering.embedded.state import generate_key

GUIDE = Path(__file__).parents[5] / "docs/optional/regions.md"
FAILOVER_SECONDS = 90
BACKUP_KEY = generate_key()
POLICY = """
shop: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 99y}
datasets:
  events: {class: shop, table: public.events, time_column: at, key: [id], unit: 1mo}
  clicks: {class: shop, collection: clicks, late: accept, time_column: at, key: [_id], unit: 1mo, fields: {id: long}}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: 7d}
  mongodb: {full: daily 02:00 UTC, log: continuous, retention: 7d}
regions: {primary: east, backups: [west], witness: north, failover: %ds, decide: %s}
"""
POSTGRES_SETTINGS = """
listen_addresses = '*'
unix_socket_directories = ''
wal_keep_size = 256MB
scram_iterations = 1
log_line_prefix = '%m [%p] %a '
"""
MONGO_ROLES = ["backup", "clusterMonitor", "clusterManager", {"role": "readWrite", "db": "tiering_recovery"}]


def set_up(east: Host, west: Host, witness: Host, decide: str) -> None:
    """Start the servers with their replicas, write the settings, and install Tiering."""
    key_file = east.directory.parent / "mongo.key"
    key_file.touch(mode=0o600)
    key_file.write_text(PASSWORD)
    for host in (east, west, witness):
        host.start_s3()
    for host in (east, west):
        host.start_mongo()
    _create_postgres(east)
    clone_postgres(east, west)
    _create_replica_set(east, west)
    _create_buckets(witness, "witness")
    for host in (east, west):
        _create_buckets(host, "lake", "files", "backup")
        project = host.directory / "project"
        (project / "policies.yaml").write_text(POLICY % (FAILOVER_SECONDS, decide))
        for region in (east, west, witness):
            file = ".env" if region is host else f".env.{region.name}"
            (project / file).write_text(_settings_of(region, has_databases=region is not witness))
        with (project / ".env").open("a") as file:
            file.write("TIERING_POLICIES=policies.yaml\nTIERING_MIRROR_INTERVAL_SECONDS=10\n")
    east.tiering("install").result()


def clone_postgres(primary: Host, standby: Host) -> None:
    source = ("-h", primary.address, "-U", "admin")
    standby.run_postgres_tool("pg_basebackup", *source, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
    standby.start_postgres()


def _create_postgres(host: Host) -> None:
    (host.directory / "password").write_text(PASSWORD)
    login = ("-U", "admin", "--pwfile=password", "--auth=scram-sha-256")
    host.run_postgres_tool("initdb", *login, "--no-sync", "--encoding=UTF8", "--wal-segsize=1")
    with (host.directory / "postgres" / "postgresql.conf").open("a") as file:
        file.write(POSTGRES_SETTINGS)
    rules = [f"host {database} all all scram-sha-256\n" for database in ("all", "replication")]
    (host.directory / "postgres" / "pg_hba.conf").write_text("".join(rules))
    host.start_postgres()
    wait_for(lambda: host.sql("SELECT 1", database="postgres"), "PostgreSQL's start")
    for statement in (
        f"CREATE ROLE tiering LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_read_all_settings",
        f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'",
        "CREATE DATABASE shop OWNER tiering",
    ):
        host.sql(statement, database="postgres")
    table = "CREATE TABLE events (id bigint PRIMARY KEY, at timestamptz NOT NULL); CREATE INDEX ON events (at)"
    host.sql(f"{table}; GRANT SELECT, INSERT, DELETE ON events TO app", user="tiering")
    for grant in re.findall(r"GRANT .* TO tiering;", GUIDE.read_text()):
        host.sql(grant)


def _create_replica_set(primary: Host, standby: Host) -> None:
    members = [
        {"_id": 0, "host": f"{primary.address}:27017"},
        {"_id": 1, "host": f"{standby.address}:27017", "priority": 0, "votes": 0},
    ]
    with primary.mongo_admin() as client:
        wait_for(lambda: client.admin.command("replSetInitiate", {"_id": "shop", "members": members}), "MongoDB")
        wait_for(lambda: client.admin.command("hello")["isWritablePrimary"], "MongoDB's election")
        read_write = {"role": "readWrite", "db": "shop"}
        client.admin.command("createUser", "tiering", pwd=PASSWORD, roles=[read_write, *MONGO_ROLES])
        client.admin.command("createUser", "app", pwd=PASSWORD, roles=[read_write])
        client.shop.clicks.create_index("at")


def _create_buckets(host: Host, *kinds: str) -> None:
    s3 = host.s3()

    def create(bucket: str) -> bool:
        with suppress(ClientError):  # an earlier attempt has created it
            s3.create_bucket(Bucket=bucket)
        if len(kinds) > 1:
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        return bool(s3.head_bucket(Bucket=bucket))

    for kind in kinds:
        wait_for(lambda bucket=f"{host.name}-{kind}": create(bucket), f"the S3 server of {host.name}")


def _settings_of(host: Host, *, has_databases: bool) -> str:
    values = {
        "region": host.name,
        "s3_url": f"http://{host.address}:8333",
        "s3_access_key": "tiering",
        "s3_secret_key": PASSWORD,
    }
    if has_databases:
        values |= dict.fromkeys(("hot_pg_url", "warm_pg_url"), host.postgres_url("tiering"))
        values |= {"hot_mongo_url": host.mongo_url("tiering"), "backup_key": BACKUP_KEY}
    for kind in ("lake", "files", "backup") if has_databases else ("witness",):
        values[f"{kind}_bucket"] = f"{host.name}-{kind}"
    return "".join(f"TIERING_{name.upper()}={value}\n" for name, value in values.items())
