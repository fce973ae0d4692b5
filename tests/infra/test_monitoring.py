"""Prometheus scrapes the monitor, and Grafana finds Prometheus and the dashboard, in Compose and in Kubernetes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from tests.infra.checkers import INFRA, planted, run
from tests.infra.manifests import SERVICES, documents
from tiering.settings import Settings

PROMETHEUS = INFRA / "prometheus" / "prometheus.yaml"
PROVISIONING = INFRA / "grafana" / "provisioning"
RULES = INFRA / "prometheus" / "alerts.yaml"
DASHBOARD = INFRA / "grafana" / "tiering.json"
FAULTS = {
    "a misspelt key": ("file_sd_configs", "file_sd_config"),
    "no length of time": ("15s", "15 looks"),
    "no such file of rules": ("alerts.yaml", "alarms.yaml"),
}


def check(file: Path) -> tuple[bool, str]:
    done = run("promtool", "check", "config", file)
    return done.returncode == 0, done.stdout + done.stderr


def copied(directory: Path) -> None:
    """Copy the files that the configuration refers to."""
    (directory / "alerts.yaml").write_text((INFRA / "prometheus" / "alerts.yaml").read_text())


@pytest.mark.slow
def test_linter_passes() -> None:
    is_well, said = check(PROMETHEUS)
    assert is_well, said


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_linter_finds_an_injected_fault(fault: str, tmp_path: Path) -> None:
    copied(tmp_path)
    assert not check(planted(PROMETHEUS, *FAULTS[fault], tmp_path))[0]


@pytest.mark.slow
def test_linter_finds_an_injected_fault_in_the_rules(tmp_path: Path) -> None:
    assert run("promtool", "check", "rules", RULES).returncode == 0
    assert run("promtool", "check", "rules", planted(RULES, "expr: ", "expr: sum(", tmp_path)).returncode


def leaves(value: Any, path: str = "") -> set[str]:
    if isinstance(value, dict | list):
        parts = value.items() if isinstance(value, dict) else enumerate(value)
        return {leaf for key, part in parts for leaf in leaves(part, f"{path}/{key}")}
    return {f"{path}={value}"}


def unknown_to_grafana(file: Path) -> set[str]:
    """Round-trip a dashboard through Grafana's own types; return the keys that are dropped."""
    register_default_plugins()
    document = json.loads(file.read_text())
    return leaves(document) - leaves(json.loads(JSONEncoder().encode(Dashboard.from_json(document))))


def test_grafana_knows_every_key_of_the_dashboard(tmp_path: Path) -> None:
    assert not unknown_to_grafana(DASHBOARD)
    for key in ("gridPos", "legendFormat", "spanNulls"):
        assert unknown_to_grafana(planted(DASHBOARD, key, key.lower(), tmp_path))


@pytest.mark.slow
def test_prometheus_reads_every_query_of_the_dashboard(tmp_path: Path) -> None:
    def are_read(file: Path) -> bool:
        queries = [target["expr"] for panel in json.loads(file.read_text())["panels"] for target in panel["targets"]]
        rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
        (tmp_path / "queries.yaml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
        return run("promtool", "check", "rules", tmp_path / "queries.yaml").returncode == 0

    assert are_read(DASHBOARD)
    assert not are_read(planted(DASHBOARD, "== 1", "= 1", tmp_path))


def only(file: Path, key: str) -> dict[str, Any]:
    (found,) = yaml.safe_load(file.read_text())[key]
    return dict(found)


def test_grafana_prometheus_and_monitor_are_connected() -> None:
    ((place,),) = (one["files"] for one in only(PROMETHEUS, "scrape_configs")["file_sd_configs"])
    (asked,) = yaml.safe_load((PROMETHEUS.parent / place).read_text())
    assert asked["targets"] == [Settings.model_fields["monitor_listen"].default]
    listens = next(word for word in SERVICES["prometheus"]["command"] if word.startswith("--web.listen-address="))
    source = only(PROVISIONING / "datasources" / "prometheus.yaml", "datasources")
    assert source["url"] == f"http://{listens.partition('=')[2]}"
    folder = only(PROVISIONING / "dashboards" / "tiering.yaml", "providers")["options"]["path"]
    assert f"./grafana/tiering.json:{folder}/tiering.json:ro" in SERVICES["grafana"]["volumes"]


def test_kubernetes_monitoring_matches_compose() -> None:
    """Versions, arguments and file paths equal those in the compose file."""
    (servers,) = (one for one in documents("monitoring") if "replicas" in one.get("spec", {}))
    containers = servers["spec"]["template"]["spec"]["containers"]
    assert {container["name"] for container in containers} == {"prometheus", "grafana"}
    for container in containers:
        service = SERVICES[container["name"]]
        assert container["image"] == service["image"]
        began = [*container["command"], *container.get("args", [])]
        assert began == [word.replace("$$", "$") for word in [*service["entrypoint"], *service.get("command", [])]]
        places = {Path(volume.split(":")[1]) for volume in service["volumes"]}
        mounted = {Path(volume["mountPath"]) for volume in container["volumeMounts"]}
        assert all(mounted & {place, *place.parents} for place in places)
