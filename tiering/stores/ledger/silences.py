"""Store which alerts are silenced and until when, in PostgreSQL so that every process sees them."""

from __future__ import annotations

from datetime import UTC, datetime

from tiering.stores.postgres.connection import Postgres, execute, fetch

# Created on first use.
_TABLE = """
CREATE TABLE IF NOT EXISTS tiering.alert_silence (
    alert    text        PRIMARY KEY,
    until_at timestamptz NOT NULL,
    reason   text        NOT NULL,
    actor    text        NOT NULL
)"""


def put_silence(database: Postgres, alert: str, until: datetime, reason: str, actor: str) -> None:
    """Silence an alert until a given time. A time in the past ends the silence."""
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
    """Return the end and the reason of each active silence, by alert name."""
    with database.transaction("read", "silences", read_only=True) as connection:
        if not fetch(connection, "SELECT to_regclass('tiering.alert_silence')")[0][0]:
            return {}
        rows = fetch(connection, "SELECT alert, until_at, reason FROM tiering.alert_silence WHERE until_at > now()")
    return {alert: (until.astimezone(UTC), reason) for alert, until, reason in rows}
