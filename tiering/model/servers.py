"""The versions, settings and privileges that servers report, for `tiering doctor`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PostgresFacts:
    """The configuration of a PostgreSQL server, and the privileges that Tiering's role has on it.

    Attributes:
        version: The value of `server_version_num`.
        may_create: Whether the role may create schemas in the database.
        may_replicate: Whether the role may stream WAL.
        provider: The name of a managed service that does not expose WAL, such as "Amazon RDS". Empty if self-hosted.
        wal_level, summarize_wal, slot_keeps: Server settings. `slot_keeps` is `max_slot_wal_keep_size`.
        tablespaces: The server's non-default tablespaces.
        lost: The session settings that Tiering requested but that did not take effect.
        timescaledb: The version of TimescaleDB. Empty if it is not installed.
        programs: The major version of the PostgreSQL programs on this machine, or 0 if there are none.
        role: The role's name, quoted for SQL.
        grants: The missing privileges that backups need, each as the text between GRANT and TO.
        replication: Why the server refuses a replication connection. Empty if it accepts one.
        client: Tiering's address as the server sees it. Empty on a Unix socket.
        has_slot: Whether the WAL archiver's replication slot exists or can be created.
        wal_senders: `max_wal_senders`, minus the senders that replicas and other tools use.
        is_pooled: Whether the connection URL points to a session pooler.
    """

    version: int
    encoding: str = "UTF8"
    is_standby: bool = False
    may_create: bool = True
    may_replicate: bool = True
    provider: str = ""
    wal_level: str = "replica"
    summarize_wal: str = "on"
    slot_keeps: str = "8GB"
    tablespaces: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    timescaledb: str = ""
    programs: int = 0
    role: str = "tiering"
    grants: tuple[str, ...] = ()
    replication: str = ""
    client: str = ""
    has_slot: bool = True
    wal_senders: int = 10
    is_pooled: bool = False


@dataclass(frozen=True, slots=True)
class MongoFacts:
    """The configuration of a MongoDB server, and the privileges that Tiering's user has on it.

    Attributes:
        oplog: Why the oplog cannot be read. Empty if it can.
        user: The user's name and authentication database.
        roles: The missing roles that backups need, as (role, database) pairs.
        unwritable: The configured databases on which the user lacks the rights of `readWrite`.
    """

    version: str
    replica_set: str = "rs0"
    oplog: str = ""
    time_series: tuple[str, ...] = ()
    user: tuple[str, str] = ("", "")
    roles: tuple[tuple[str, str], ...] = ()
    is_router: bool = False
    is_primary: bool = True
    unwritable: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RedisFacts:
    """The version and configuration of a Redis server, as `tiering doctor` checks them.

    Attributes:
        missing: The commands that the server lacks, or does not allow Tiering's user to run.
        ending_fields: The number of hashes in which individual fields have an expiry time. Only Valkey reports this.
        may_replicate: Whether the access control list of Tiering's user allows replication.
    """

    version: str
    is_cluster: bool = True
    eviction: str = "noeviction"
    bytes_max: int = 0
    missing: tuple[str, ...] = ()
    ending_fields: int = 0
    may_replicate: bool = True


@dataclass(frozen=True, slots=True)
class BucketFacts:
    """The configuration of a bucket. `lock` is its default Object Lock retention; empty if it has none."""

    exists: bool
    is_versioned: bool = False
    lock: str = ""
    is_lockable: bool = False
