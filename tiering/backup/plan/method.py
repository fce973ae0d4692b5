"""Decide whether a PostgreSQL server allows physical backups. Backups and `tiering doctor` share this decision."""

from __future__ import annotations

from tiering.model.backup import BackupMethod, StoreStrategy
from tiering.model.servers import PostgresFacts

PHYSICAL_VERSION_MIN = 15


def find_physical_obstacle(facts: PostgresFacts) -> str | None:
    """Return why physical backups are impossible, or None.

    A temporary condition, such as a lack of WAL senders, does not count, because it must not make Tiering switch the
    server to pg_dump backups.
    """
    is_denied = "pg_hba.conf" in facts.replication
    # Neon has no data directory to copy, whatever the role may do. A self-hosted Supabase has one.
    if facts.provider == "Neon" or (facts.provider and (is_denied or not facts.may_replicate)):
        return f"{facts.provider} does not give access to the WAL"
    if facts.version // 10_000 < PHYSICAL_VERSION_MIN:
        return f"physical backups need PostgreSQL {PHYSICAL_VERSION_MIN}"
    if facts.is_pooled:
        return "the URL points to a connection pooler"
    if not facts.may_replicate:
        return "Tiering's role cannot stream the WAL"
    if is_denied:
        return "pg_hba.conf does not allow Tiering's replication connections"
    if facts.wal_level == "minimal":
        return "wal_level is minimal"
    if facts.tablespaces:
        return "the server has additional tablespaces"
    return None


def takes_logical_backups(facts: PostgresFacts, rules: StoreStrategy) -> bool:
    """Return whether the next backup of a server will be a logical one."""
    if rules.method is BackupMethod.AUTO:
        return bool(find_physical_obstacle(facts))
    return rules.method is BackupMethod.LOGICAL
