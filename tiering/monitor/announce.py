"""Do what the monitor does with its alerts, but once: `tiering health --notify`, which is meant for cron.

A file in the project directory remembers what has been sent, because the database may be what is down.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from tiering import errors
from tiering.model.watched import Series
from tiering.monitor.health import HealthReport
from tiering.monitor.outbox import Outbox
from tiering.monitor.ping import send_ping
from tiering.monitor.plan import notices
from tiering.monitor.plan.alerts import BY_NAME, AlertState, Key
from tiering.process.files import replace_file
from tiering.recovery import Notice
from tiering.settings import Settings
from tiering.stores.ledger.silences import list_silences
from tiering.stores.postgres.connection import Postgres

SENT_FILE = Path(".tiering-alerts")


def announce_health(settings: Settings, report: HealthReport, warn: Callable[[str], None]) -> bool:
    """Notify of the alerts that are new, due again or resolved, and ping if all is well. Return whether that worked."""
    now = time.time()
    silenced = _read_silences(settings)
    sent_at = _load_sent()
    # While something does not answer, an alert that has disappeared may only be hidden.
    unknown = {key for key in sent_at.keys() - report.alerts.keys() if report.silent and key[0] != "StoreSilent"}
    sent = notices.SentNotifications(sent_at, waits_since=now - notices.GATHER_SECONDS - 1)
    notification, sent = notices.choose_notification(report.alerts, sent, silenced, now, unknown | report.notified)
    outbox = Outbox(settings.notify_urls, SENT_FILE.with_suffix(".outbox"), warn)
    if notification:
        title, body = notices.format_notification(notification, report.alerts, report.details)
        outbox.add(Notice(title, body, is_good=not notification.firing), now)
        with suppress(OSError), replace_file(SENT_FILE) as handle:  # a full disk must not block its own alert
            handle.write(json.dumps([[*key, at] for key, at in sent.at.items()]).encode())
    outbox.deliver(now)
    if outbox.problems():
        return False
    is_well = all(silenced.get(name, 0.0) > now for name, _ in report.alerts)
    if is_well and settings.ping_url and (problem := send_ping(settings.ping_url)):
        warn(problem)
        return False
    return True


def report_invalid_policy(error: errors.PolicyError) -> HealthReport:
    """Return the report of an installation in which nothing else can be checked."""
    now = time.time()
    alerts = {("PolicyInvalid", ""): AlertState(now, now, 1.0, is_firing=True)}
    return HealthReport([], {"policy": error.cause}, (), alerts, {Series("policy_invalid"): str(error)})


def _read_silences(settings: Settings) -> dict[str, float]:
    with suppress(errors.TieringError), closing(Postgres(settings.warm_pg_url, "silences")) as ledger:
        return {alert: until.timestamp() for alert, (until, _) in list_silences(ledger).items()}
    return {}


def _load_sent() -> dict[Key, float]:
    with suppress(OSError, ValueError, TypeError):
        return {(name, label): float(at) for name, label, at in json.loads(SENT_FILE.read_bytes()) if name in BY_NAME}
    return {}
