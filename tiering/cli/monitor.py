"""Commands for monitoring: `doctor`, `monitor`, `health` and `alerts`."""

from __future__ import annotations

import math
import time
from datetime import UTC, datetime
from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json, actor, run_in_foreground

BETWEEN_SECONDS, ANSWER_SECONDS = 1.0, 15.0
alerts_app = typer.Typer(help="Alerts: what rings when, who is told; silence one for a while.", no_args_is_help=True)


def doctor(as_json: Json = False) -> None:
    """Look at every server that the settings name: what works there, what does not, and what to do. Changes nothing.

    Exit code 3 where something keeps data from moving.

    Example: `tiering doctor`
    """
    from tiering.context import load_policies
    from tiering.monitor.doctor import examine
    from tiering.monitor.plan.doctor import Verdict
    from tiering.settings import load_settings

    settings = load_settings()
    policies = load_policies(settings.policies)
    with out.progress("looking at") as advance:
        remarks = []
        for remark in examine(settings, policies):
            remarks.append(remark)
            advance(1, remark.server)
    problems = [remark for remark in remarks if remark.verdict is Verdict.PROBLEM]
    rows = [(one.server, one.topic, one.verdict, one.text, one.remedy) for one in remarks]
    heads = ["server", "what", "verdict", "found", "what to do"]
    out.emit({"remarks": remarks, "problems": len(problems)}, as_json, out.table_of("", heads, rows))
    if problems:
        out.note(f"{len(problems)} of {len(remarks)} findings keep data from moving.")
        raise typer.Exit(out.DIFFERENCES)


def monitor(
    listen: Annotated[str, typer.Option(help="host:port of the page.  [TIERING_MONITOR_LISTEN, 127.0.0.1:9464]")] = "",
    alerts: Annotated[bool, typer.Option(help="Tell people of alerts. Not where Prometheus does.")] = True,
    seconds: Annotated[float | None, typer.Option(help="End after so long.  [never]", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Watch over every store: a page for people, `/metrics` for Prometheus, and who has to know is told of alerts.

    `tiering up` runs one. Only reads.

    Example: `tiering monitor` · `tiering monitor --listen 0.0.0.0:9464 --no-alerts`
    """
    from tiering.monitor.api import Monitor

    service = Monitor(out.note, listen, alerts, seconds=math.inf if seconds is None else seconds)
    document = run_in_foreground(service)
    out.emit(document, as_json, out.table_of("ringing", ["alert", "of"], document["ringing"]))  # type: ignore[arg-type]


def health(as_json: Json = False) -> None:
    """Look at every store once, and show the numbers. Exit code 3 where one is beyond the limit of an alert.

    Example: `tiering health` · `tiering health --json`
    """
    from tiering.monitor.api import watch
    from tiering.monitor.plan.alerts import BY_NAME
    from tiering.monitor.plan.metrics import NUMBERS, shown
    from tiering.monitor.rounds import Rounds
    from tiering.settings import load_settings

    with watch(load_settings(), BETWEEN_SECONDS) as watched:
        rounds = Rounds(watched, lambda news, standings: None, dict, tells=True, answer_seconds=ANSWER_SECONDS)
        rounds.look()
        time.sleep(BETWEEN_SECONDS)  # rates need two looks
        rounds.look()
        problems = {one.name: one.problem or "it did not answer in time" for one in watched if not one.newest()}
    state = rounds.state
    beyond: dict[tuple[str, str], str] = {}
    for name, of in state.standings:
        beyond[BY_NAME[name].number, of] = name
    found = [(number, series) for number in NUMBERS for series in sorted(state.values) if series.name == number.name]
    rows = [
        {"number": number.name, "of": series.of, "value": state.values[series], "unit": number.unit}
        | {"alert": beyond.get((number.name, series.of), "")}
        for number, series in found
    ]
    shown_rows = [
        (number.name, series.of, shown(number, state.values[series]), beyond.get((number.name, series.of), ""))
        for number, series in found
    ]
    tables = [out.table_of("", ["number", "of", "value", "alert"], shown_rows)]
    if problems:
        tables.append(out.table_of("no data", ["store", "why"], list(problems.items())))
    out.emit({"numbers": rows, "silent": problems}, as_json, *tables)
    for name in sorted(set(beyond.values())):
        out.note(f"{name}: {BY_NAME[name].text} {BY_NAME[name].first}")
    if beyond or problems:
        raise typer.Exit(out.DIFFERENCES)


@alerts_app.command("list")
def list_alerts(as_json: Json = False) -> None:
    """List the alerts with their limits, and which are silenced.

    Example: `tiering alerts list`
    """
    from tiering.monitor.plan.alerts import ALERTS
    from tiering.monitor.plan.metrics import BY_NAME, shown, shown_seconds
    from tiering.monitor.stores.silences import list_silences
    from tiering.settings import load_settings
    from tiering.stores.postgres.connection import Postgres

    silences = list_silences(Postgres(load_settings().warm_pg_url, "silences"))
    rows = []
    for alert in ALERTS:
        until, reason = silences.get(alert.name, (None, ""))
        when = f"{alert.number} {'<' if alert.is_below else '>'} {shown(BY_NAME[alert.number], alert.limit)}"
        lasts = f" for {shown_seconds(alert.for_seconds)}" if alert.for_seconds else ""
        rows.append((alert.name, str(alert.severity), when + lasts, until, reason))
    names = ["alert", "severity", "rings_when", "silent_until", "reason"]
    document = {"alerts": [dict(zip(names, row, strict=True)) for row in rows]}
    heads = [name.replace("_", " ") for name in names]
    out.emit(document, as_json, out.table_of("", heads, [(*row[:3], row[3] or "", row[4]) for row in rows]))


@alerts_app.command("silence")
def silence_alert(
    name: Annotated[str, typer.Argument(help="As `tiering alerts list` has it.")],
    reason: Annotated[str, typer.Option(help="Why; others read it.")],
    lasts: Annotated[str, typer.Option("--for", help="How long: 4h, 2d. 0h ends a silence.")] = "4h",
    as_json: Json = False,
) -> None:
    """Tell nobody of an alert for a while. It is judged and shown all the same.

    Example: `tiering alerts silence StorageFills --for 2d --reason "a new disk comes on Monday"`
    """
    from tiering.monitor.plan.alerts import BY_NAME
    from tiering.monitor.stores.silences import silence
    from tiering.policy.spans import add, parse_span
    from tiering.settings import load_settings
    from tiering.stores.postgres.connection import Postgres

    if name not in BY_NAME:
        raise errors.BadArgument("silence", name, "no such alert", f"There are: {', '.join(BY_NAME)}.")
    until = add(datetime.now(UTC), parse_span(lasts))
    silence(Postgres(load_settings().warm_pg_url, "silences"), name, until, reason, actor())
    out.emit(
        {"alert": name, "silent_until": until}, as_json, out.table_of("", ["alert", "silent until"], [(name, until)])
    )


@alerts_app.command("test")
def send_test(as_json: Json = False) -> None:
    """Send a notice to everybody who would be told of an alert; exit code 1 where one does not arrive.

    Example: `tiering alerts test`
    """
    from tiering.recovery.notify import Notice, tell
    from tiering.settings import load_settings

    urls = load_settings().notify_urls
    if urls is None:
        hint = "Set it to addresses as https://appriseit.com/services/ has them, e.g. mailto://user:password@host."
        raise errors.SettingsError("tell", "anybody", "TIERING_NOTIFY_URLS is not set", hint)
    text = "This is a test. Alerts of the storage tiers will come this way."
    deliveries = tell(urls, Notice("tiering: a test", text, is_good=True))
    rows = [(one.channel, one.problem or "told") for one in deliveries]
    out.emit({"deliveries": deliveries}, as_json, out.table_of("", ["channel", "result"], rows))
    if any(one.problem for one in deliveries):
        raise typer.Exit(out.FAILED)


@alerts_app.command("rules")
def write_rules(as_json: Json = False) -> None:
    """Write the same alerts as rules for Prometheus; run the monitor with `--no-alerts` then.

    Example: `tiering alerts rules > alerts.yaml`
    """
    from tiering.monitor.plan.rules import write_rules

    text = write_rules()
    if as_json:
        out.emit({"rules": text}, as_json)
    else:
        out.say(text.rstrip())


@alerts_app.command("dashboard")
def write_dashboard(as_json: Json = False) -> None:
    """Write a dashboard for Grafana, of what Prometheus reads from `/metrics`.

    Example: `tiering alerts dashboard > tiering.json`
    """
    from tiering.monitor.plan.dashboard import write_dashboard

    text = write_dashboard()
    if as_json:
        out.emit({"dashboard": text}, as_json)
    else:
        out.say(text.rstrip())
