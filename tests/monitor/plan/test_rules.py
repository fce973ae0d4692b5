"""Prometheus (`promtool`) and the built-in monitor agree on random histories with gaps and restarts."""

import json
import random
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import ALERTS, GAP_SECONDS, evaluate_rules
from tiering.monitor.plan.dashboard import write_dashboard
from tiering.monitor.plan.metrics import BY_NAME
from tiering.monitor.plan.rules import write_rules

INFRA = Path(__file__).parents[3] / "infra"
FILE = INFRA / "prometheus" / "alerts.yaml"
SEED = 20261221
HISTORIES = 200
POLLS = 120
EVERY = 15


def test_rules_file_is_up_to_date():
    assert FILE.read_text(encoding="utf-8") == write_rules(), (
        "run `tiering alerts rules > infra/prometheus/alerts.yaml`"
    )


def test_dashboard_has_every_metric_once():
    text = (INFRA / "grafana" / "tiering.json").read_text(encoding="utf-8")
    assert text == write_dashboard(), "run `tiering alerts dashboard > infra/grafana/tiering.json`"
    panels = json.loads(text)["panels"]
    places = {(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in panels}
    assert len(places) == len(panels) == len(BY_NAME) + 1
    assert {panel["targets"][0]["expr"].split()[0] for panel in panels} == {
        f"tiering_{name}" for name in (*BY_NAME, "alert")
    }


def draw(dice, alert):
    """Draw a history that crosses the limit now and then, with gaps; None: no sample."""
    values = []
    value = alert.limit
    gap = 0
    for _ in range(POLLS):
        if gap:
            gap -= 1
        elif dice.random() < 0.02:
            gap = dice.choice([1, 5, 19, 20, 21, 40])
        if dice.random() < 0.05:
            value = alert.limit * dice.choice([0.5, 0.99, 1.0, 1.01, 2.0])
        values.append(None if gap else round(value, 6))
    return values


def written(values):
    return " ".join("_" if value is None else repr(value) for value in values)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)")
def test_prometheus_and_the_monitor_agree(tmp_path):
    print(f"seed {SEED}")
    dice = random.Random(SEED)
    tests = []
    compared = 0
    for _ in range(HISTORIES):
        alert = dice.choice(ALERTS)
        values = draw(dice, alert)
        of = "one" if BY_NAME[alert.metric].of else ""
        traffic = [value and alert.traffic and alert.traffic[1] * dice.choice([0.5, 1.0, 2.0]) for value in values]
        labels = f'{{{BY_NAME[alert.metric].of}="one"}}' if of else ""
        series = [{"series": f"tiering_{alert.metric}{labels}", "values": written(values)}]
        if alert.traffic:
            series.append({"series": f"tiering_{alert.traffic[0]}", "values": written(traffic)})
        checks = []
        states = {}
        seen_at = None
        for number, value in enumerate(values):
            now = number * EVERY
            polled = {} if value is None else {Series(alert.metric, of): value}
            if value is not None and alert.traffic:
                polled[Series(alert.traffic[0])] = traffic[number]
            seen_at = now if value is not None else seen_at
            states = evaluate_rules(states, polled, float(now))
            # Whether a value that is exactly five minutes old counts, differs between versions of Prometheus.
            if dice.random() < 0.2 and (seen_at is None or now - seen_at < GAP_SECONDS):
                standing = states.get((alert.name, of))
                found = [
                    {"exp_labels": {"severity": str(alert.severity), **({BY_NAME[alert.metric].of: of} if of else {})}}
                ]
                checks.append((now, alert.name, found if standing and standing.is_firing else []))
        names = {"exp_annotations": {}}
        tests.append(
            {
                "interval": f"{EVERY}s",
                "input_series": series,
                "alert_rule_test": [
                    {"eval_time": f"{now}s", "alertname": name, "exp_alerts": [{**one, **names} for one in firing]}
                    for now, name, firing in checks
                ],
            }
        )
        compared += len(checks)
    rules = yaml.safe_load(FILE.read_text(encoding="utf-8"))
    for rule in rules["groups"][0]["rules"]:
        del rule["annotations"]  # what is compared is which alerts fire, and when
    (tmp_path / "alerts.yaml").write_text(yaml.safe_dump(rules))
    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": ["alerts.yaml"], "evaluation_interval": f"{EVERY}s", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert compared > HISTORIES * 10
    subprocess.run(["promtool", "check", "rules", str(FILE)], check=True)
