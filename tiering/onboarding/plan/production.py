"""Write what production needs besides the datasets: the policy's backups and drill, and the role's privileges."""

from __future__ import annotations

from dataclasses import replace

from tiering.backup.plan import find_physical_obstacle
from tiering.model import ColdRows, Policies
from tiering.model.backup import BackupMethod, StoreStrategy
from tiering.model.servers import PostgresFacts

_PHYSICAL = """\
    full: daily 02:00 UTC
    log: continuous  # archive the WAL, so that you can restore to any second
    test_restore: weekly sat 06:00 UTC
    retention: {full: 30d, log: 7d}"""

_LOGICAL = """\
    method: logical  # {obstacle}, so you can restore only to the time of a backup
    full: daily 02:00 UTC
    retention: 30d"""


def find_lasting_obstacle(facts: PostgresFacts) -> str | None:
    """Return why physical backups would be impossible even with the privileges of `write_grants`, or None."""
    return find_physical_obstacle(facts if facts.provider else replace(facts, may_replicate=True, replication=""))


def draft_backups(facts: PostgresFacts, *, has_mongo: bool) -> dict[str, str]:
    """Return the text of the sections for backups and for a drill, by their names."""
    obstacle = find_lasting_obstacle(facts)
    backups = [
        "backup_strategy:\n  postgresql:",
        _LOGICAL.format(obstacle=obstacle) if obstacle else _PHYSICAL,
        *(["  mongodb: {full: daily 03:00 UTC, retention: 30d}"] if has_mongo else []),
        "  lake: {full: every 1h, retention: 30d}",
        "  configuration: {full: daily 01:30 UTC, retention: 30d}",
    ]
    components = ", ".join(["postgresql_primary", *(["mongodb"] if has_mongo else []), "archival_data", "batch_jobs"])
    drill = [
        "# Every Sunday, a drill restores your data and the lake to temporary servers. It fails if that takes longer",
        "# than `rto`, or if it loses more than `rpo` of the latest changes.",
        "disaster_recovery:\n  tiers:",
        f"    1: {{components: [{components}], rto: 4h, rpo: {'2d' if obstacle or has_mongo else '2h'}}}",
    ]
    return {"backup_strategy": "\n".join(backups), "disaster_recovery": "\n".join(drill)}


def write_grants(facts: PostgresFacts, database: str, policies: Policies, backups: StoreStrategy | None) -> list[str]:
    """Return the lines of a script that gives Tiering's role what the policy needs. `database` is quoted for SQL."""
    role = facts.role
    lines = [
        f"GRANT CREATE ON DATABASE {database} TO {role};  -- for Tiering's own schemas",
        f"GRANT pg_read_all_stats TO {role};  -- to see the lag of replicas",
    ]
    if any(dataset.cold_rows is ColdRows.READ for dataset in policies.datasets):
        lines += [
            "CREATE EXTENSION IF NOT EXISTS postgres_fdw SCHEMA public;  -- for `cold_rows: read`",
            f"GRANT USAGE ON FOREIGN DATA WRAPPER postgres_fdw TO {role};",
        ]
    if backups is None or backups.method is BackupMethod.LOGICAL or find_lasting_obstacle(facts):
        return lines
    if backups.method is not BackupMethod.PGBACKREST:
        lines.append(f"ALTER ROLE {role} REPLICATION;  -- for backups")
    lines += [f"GRANT {grant} TO {role};" for grant in facts.grants]
    if facts.summarize_wal == "off" and any(schedule.kind == "incremental" for schedule in backups.schedules):
        lines += ["ALTER SYSTEM SET summarize_wal = on;  -- for incremental backups", "SELECT pg_reload_conf();"]
    if "pg_hba.conf" in facts.replication:
        rule = f"host replication {role} {facts.client}" if facts.client else f"local replication {role}"
        lines.append(f"-- Also put `{rule} scram-sha-256` first in pg_hba.conf, and reload the server.")
    return lines
