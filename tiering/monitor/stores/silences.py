"""Alerts of which nobody wants to hear for a while: kept where every process finds them."""

from __future__ import annotations

from datetime import UTC, datetime

from tiering.stores.postgres.connection import Postgres, execute, fetch

# Made when it is needed: installations are older than it.
_TABLE = """
CREATE TABLE IF NOT EXISTS tiering.alert_silence (
    alert    text        PRIMARY KEY,
    until_at timestamptz NOT NULL,
    reason   text        NOT NULL,
    actor    text        NOT NULL
)"""


def silence(database: Postgres, alert: str, until: datetime, reason: str, actor: str) -> None:
    """Silence an alert until an instant; one in the past ends its silence."""
    with database.transaction("silence", alert) as connection:
        execute(connection, _TABLE)
        execute(
            connection,
            """INSERT INTO tiering.alert_silence VALUES (%s, %s, %s, %s)
               ON CONFLICT (alert) DO UPDATE SET until_at = excluded.until_at, reason = excluded.reason,
                   actor = excluded.actor""",
            (alert, until, reason, actor),
        )


def list_silences(database: Postgres) -> dict[str, tuple[datetime, str]]:
    """Return alert → until when it is silent, and why; only those whose time is not over."""
    with database.transaction("look at", "silences", read_only=True) as connection:
        if not fetch(connection, "SELECT to_regclass('tiering.alert_silence')")[0][0]:
            return {}
        rows = fetch(connection, "SELECT alert, until_at, reason FROM tiering.alert_silence WHERE until_at > now()")
    return {alert: (until.astimezone(UTC), reason) for alert, until, reason in rows}
