"""Commands for monitoring: `doctor`, `monitor`, `health` and `alerts`."""

from __future__ import annotations

import math
from dataclasses import astuple
from datetime import UTC, datetime
from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json, actor, run_in_foreground
from tiering.cli.embedded import DEFAULT_DIRECTORY, Directory
from tiering.cli.schedules import check_deployments, list_deployment_checks
from tiering.model.text import plural

alerts_app = typer.Typer(help="List, silence, test and export alerts.", no_args_is_help=True)


def doctor(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Check the configured servers and suggest fixes.

    The command reports which features work on each server, including Prefect, and evaluates the monitor's alerts. The
    command does not change anything. The exit code is 3 if the command finds a problem. See docs/reference/servers.md.

    Examples:
        tiering doctor
    """
    from tiering.monitor import examine_installation
    from tiering.monitor.plan import DoctorVerdict

    with output.progress("checking") as advance:
        remarks = examine_installation(directory, lambda server: advance(1, server), list_deployment_checks())
        remarks += check_deployments()
    problems = [remark for remark in remarks if remark.verdict is DoctorVerdict.PROBLEM]
    rows = [(row.server, row.topic, row.verdict, row.text, row.remedy) for row in remarks]
    headers = ["server", "check", "verdict", "finding", "remedy"]
    output.emit({"remarks": remarks, "problems": len(problems)}, as_json, output.Table("", headers, rows, ["check"]))
    if problems:
        output.note(f"Found {plural(len(problems), 'problem')}.")
        raise typer.Exit(output.DIFFERENCES)


def monitor(
    listen: Annotated[
        str,
        typer.Option(help="Listen on this HOST:PORT. The default is TIERING_MONITOR_LISTEN, or else 127.0.0.1:9464."),
    ] = "",
    alerts: Annotated[
        bool,
        typer.Option(help="Send alert notifications. Turn notifications off if Prometheus already sends the alerts."),
    ] = True,
    seconds: Annotated[float | None, typer.Option(help="Exit after this many seconds.", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Serve the status page and /metrics, and send alerts.

    The monitor regularly reads metrics from every data store, and exposes them to Prometheus. `tiering up` starts a
    monitor automatically. See docs/reference/operation.md#monitoring.

    Examples:
        tiering monitor
        tiering monitor --listen 0.0.0.0:9464 --no-alerts
    """
    from tiering.monitor.api import Monitor

    _create_missing_login()
    service = Monitor(output.note, listen, alerts, seconds=seconds or math.inf, extra_checks=list_deployment_checks())
    document = run_in_foreground(service)
    output.emit(document, as_json, output.Table("firing alerts", ["alert", "subject"], document["ringing"]))  # type: ignore[arg-type]


def _create_missing_login() -> None:
    """Save a new login for the monitor in the project's `.env`. A container has none, and would lose it."""
    import secrets

    from tiering.config.env_file import save_variables
    from tiering.settings import ENV_FILE, load_settings

    if ENV_FILE.exists() and not load_settings().monitor_login:
        save_variables(ENV_FILE, {"TIERING_MONITOR_LOGIN": f"tiering:{secrets.token_urlsafe(24)}"})
        output.note(f"Saved a new login for the monitor in {ENV_FILE}: TIERING_MONITOR_LOGIN is user:password.")


def health(
    announces: Annotated[
        bool,
        typer.Option(
            "--notify",
            help="Send the alerts to TIERING_NOTIFY_URLS, and request TIERING_PING_URL if all is well. Use this in a "
            "crontab if no monitor is running.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Show whether everything is all right, with the current metrics.

    The command evaluates the monitor's alerts once, on the servers, the backups and every job that the policy asks for.
    The exit code is 3 if an alert's condition holds, or if a check could not run.

    Examples:
        tiering health
        tiering health --json
        tiering health --notify
    """
    from tiering.monitor import announce_health, check_health, report_invalid_policy
    from tiering.monitor.plan import ONLY_ON_FAULTS
    from tiering.settings import load_settings

    settings = load_settings()
    if announces and not (settings.notify_urls or settings.ping_url):
        hint = "Set it, and check it with `tiering alerts test`."
        raise errors.SettingsError("send", "the alerts", "TIERING_NOTIFY_URLS is not set", hint)
    try:
        report = check_health(settings, list_deployment_checks())
    except errors.PolicyError as exc:
        if announces:
            announce_health(settings, report_invalid_policy(exc), output.note)
        raise
    is_announced = not announces or announce_health(settings, report, output.note)
    rows = [
        {"number": r.metric, "of": r.subject, "value": r.value, "unit": r.unit, "alert": r.alert}
        for r in report.readings
    ]
    cells = [(reading.metric, reading.subject, reading.text, reading.alert) for reading in report.readings]
    tables = [output.Table("", ["metric", "subject", "value", "alert"], cells)]
    if report.silent:
        tables.append(output.Table("no data", ["store", "reason"], report.silent.items()))
    metrics = report.values_by_metric
    document = {"numbers": rows, "metrics": metrics, "silent": report.silent, "missing_rights": report.missing_rights}
    document["alerts"] = [{"alert": name, "of": label} for name, label in sorted(report.alerts)]
    output.emit(document, as_json, *tables)
    unknown = [name for name, values in metrics.items() if not values and name not in ONLY_ON_FAULTS]
    if unknown and not as_json:
        output.note(f"No data for: {', '.join(unknown)}.")
    output.exit_on_problems(report.alert_texts, output.DIFFERENCES)
    if not is_announced:
        raise typer.Exit(output.FAILED)


@alerts_app.command("list")
def list_alerts(as_json: Json = False) -> None:
    """List the alerts, their thresholds and active silences.

    Examples:
        tiering alerts list
    """
    from tiering.monitor import describe_alerts

    alerts = describe_alerts()
    headers = ["alert", "severity", "fires when", "silenced until", "reason"]
    output.emit({"alerts": alerts}, as_json, output.Table("", headers, map(astuple, alerts)))


@alerts_app.command("silence")
def silence_alert(
    name: Annotated[str, typer.Argument(help="The name of the alert, as `tiering alerts list` shows it.")],
    reason: Annotated[str, typer.Option(help="Explain why you silence the alert. Other operators see this text.")],
    lasts: Annotated[
        str,
        typer.Option(
            "--for",
            metavar="<duration>",
            help="Silence the alert for this long, such as 4h or 2d. Pass 0h to end a silence.",
        ),
    ] = "4h",
    as_json: Json = False,
) -> None:
    """Suppress an alert's notifications temporarily.

    A silenced alert is still evaluated and shown.

    Examples:
        tiering alerts silence StorageFills --for 2d --reason "new disk on Monday"
    """
    from tiering.monitor import silence_alert

    until = silence_alert(name, datetime.now(UTC), lasts, reason, actor())
    output.emit(
        {"alert": name, "silent_until": until},
        as_json,
        output.record_table("", {"alert": name, "silenced_until": until}),
    )


@alerts_app.command("test")
def send_test(as_json: Json = False) -> None:
    """Send a test notification to every configured channel.

    The exit code is 1 if a notification cannot be delivered.

    Examples:
        tiering alerts test
    """
    from tiering.recovery import Notice, send_notification
    from tiering.settings import load_settings

    urls = load_settings().notify_urls
    if urls is None:
        hint = "Set it to Apprise URLs (https://appriseit.com/services/), such as mailto://user:password@host."
        raise errors.SettingsError("send", "a test notification", "TIERING_NOTIFY_URLS is not set", hint)
    text = "This is a test. Storage tiering alerts will be sent to this channel."
    deliveries = send_notification(urls, Notice("tiering: a test", text, is_good=True))
    rows = [(delivery.channel, delivery.problem or "sent") for delivery in deliveries]
    output.emit({"deliveries": deliveries}, as_json, output.Table("", ["channel", "result"], rows))
    if any(delivery.problem for delivery in deliveries):
        raise typer.Exit(output.FAILED)


@alerts_app.command("rules")
def write_rules(as_json: Json = False) -> None:
    """Print the alerts as Prometheus rules.

    If Prometheus sends the alerts, run the monitor with --no-alerts.

    Examples:
        tiering alerts rules > alerts.yaml
    """
    from tiering.monitor import load_alert_rules
    from tiering.monitor.plan import write_rules

    text = write_rules(load_alert_rules())
    output.emit_text({"rules": text}, as_json, text.rstrip())


@alerts_app.command("dashboard")
def write_dashboard(as_json: Json = False) -> None:
    """Print a Grafana dashboard for the Prometheus metrics.

    Examples:
        tiering alerts dashboard > tiering.json
    """
    from tiering.monitor import load_alert_rules
    from tiering.monitor.plan import write_dashboard

    text = write_dashboard(load_alert_rules())
    output.emit_text({"dashboard": text}, as_json, text.rstrip())
