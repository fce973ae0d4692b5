"""Error hints for policy keys that users copy from the storage specification of TradingAgents-CN.

That specification names some keys differently than Tiering does. Tiering rejects those names, so that the policy file
has only one notation, and each hint shows what to write instead.
"""

from __future__ import annotations

from tiering.policy.reader import PolicyKey

SECTION_HINTS = {
    "lifecycle_policies": "Data classes are top-level keys: remove this line, and unindent the classes below it.",
    "replication": "Write `regions: {primary: us-east-1, backups: [us-west-2, eu-west-1], lag: 30s, failover: 5min}`.",
    "redis_cluster": (
        "Remove this section: `tiering up` runs six Redis nodes. Set their memory and eviction policy with "
        "TIERING_REDIS_MAXMEMORY and TIERING_REDIS_MAXMEMORY_POLICY."
    ),
    "monitoring_metrics": (
        "Remove this section: `tiering monitor` always collects every metric. You can keep `alert_thresholds`."
    ),
}

_BACKUP_KEYS = ("full_backup", "wal_archiving", "oplog_backup", "rdb_snapshot", "aof_backup", "backup_frequency")
_BACKUP_ENTRIES = {
    "postgresql": (
        "full: daily 02:00 UTC, incremental: every 4h, log: continuous, "
        "retention: {full: 30d, incremental: 7d, log: 7d}"
    ),
    "mongodb": "full: daily 03:00 UTC, log: continuous, retention: {full: 30d, log: 7d}",
    "redis": "full: every 6h, aof: daily 04:00 UTC, retention: 7d",
    "application_data": "full: daily 01:00 UTC, retention: 90d",
    "configuration": "full: [on change, daily 01:30 UTC], retention: 1y",
}


def reject_backup_spelling(store: str, body: object, at: PolicyKey) -> None:
    """Raise PolicyError if a `backup_strategy` entry uses a key from TradingAgents-CN's specification, such as
    `full_backup`.

    The hint shows the whole entry in Tiering's notation.
    """
    if not isinstance(body, dict) or store not in _BACKUP_ENTRIES:
        return
    for key in body:
        if key in _BACKUP_KEYS:
            raise (at / key).error(
                "this is an unknown key", f"Write the entry like `{store}: {{{_BACKUP_ENTRIES[store]}}}`."
            )
