"""The versions, settings and privileges that servers report, for `tiering doctor`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PostgresFacts:
    """The configuration of a PostgreSQL server, and our role's privileges on it.

    Attributes:
        version: `server_version_num`.
        may_create: whether our role may create schemas in the database.
        may_replicate: whether it may stream WAL.
        provider: a managed service that does not expose WAL, such as "Amazon RDS"; empty if self-hosted.
        wal_level, summarize_wal, slot_keeps: settings; `slot_keeps` is `max_slot_wal_keep_size`.
        tablespaces: its non-default tablespaces.
        lost: our session settings that did not take effect.
        timescaledb: the extension's version; empty if it is not installed.
        programs: the major version of the PostgreSQL programs on this machine; 0 if there are none.
        role: our role's name, quoted for SQL.
        grants: what backups need and the role lacks, each as it stands between GRANT and TO.
        replication: why the server refuses our replication connection; empty if it accepts it.
        client: our address as the server sees it; empty on a Unix socket.
        has_slot: whether the archiver's replication slot exists, or there is room for it.
        wal_senders: `max_wal_senders`, less those that replicas and other tools use.
        is_pooled: our URL names a session pooler.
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
    """The configuration of a MongoDB server.

    Attributes:
        oplog: why we cannot read its oplog; empty if we can.
        user: our user's name and authentication database.
        roles: what backups need and the user lacks, each a role and its database.
        unwritable: the configured databases on which the user lacks the rights of `readWrite`.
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
    """The configuration of a Redis server.

    Attributes:
        missing: commands that it lacks or does not allow us to use.
        ending_fields: the number of Valkey hashes with per-field expiry.
        may_replicate: whether our user's ACL allows replication.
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
