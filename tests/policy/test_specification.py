"""Each YAML block of the storage specification is accepted, or refused with what to write instead."""

import re
from pathlib import Path

import pytest
import yaml

from tests.support.setups.few_datasets import FewDatasets, shipped_policy_with
from tests.support.setups.installation import NOW, Installation
from tiering.errors import PolicyError
from tiering.model.watched import Sample, Series
from tiering.monitor.polling import PolledStore, Poller
from tiering.policy.parser import parse_policies

BLOCKS = yaml.safe_load(Path(__file__).with_name("specification.yaml").read_text())


def parse(document):
    return parse_policies(document if isinstance(document, str) else yaml.safe_dump(document), "p.yaml")


def refusal_of(document):
    with pytest.raises(PolicyError) as raised:
        parse(document)
    return str(raised.value)


def suggestion_for(document):
    refusal = refusal_of(document)
    assert "`" in refusal
    return yaml.safe_load(re.search("`(.*)`", refusal)[1])


def export_alerts(directory, document, form="rules"):
    (directory / "deployments").mkdir(exist_ok=True)
    (directory / "deployments" / "policies.yaml").write_text(yaml.safe_dump(document))
    return Installation(directory).ok("alerts", form).out


@pytest.mark.parametrize(
    ("key", "remedy"),
    [
        ("lifecycle_policies", "unindent"),
        ("redis_cluster", "TIERING_REDIS_MAXMEMORY"),
        ("monitoring_metrics", "Remove"),
    ],
)
def test_a_section_that_we_lack_has_a_remedy(key, remedy):
    assert remedy in refusal_of({key: BLOCKS[key]})


def test_the_unindented_classes_are_the_shipped_ones():
    assert set(parse(BLOCKS["lifecycle_policies"]).classes) == set(parse(shipped_policy_with("news")).classes)


def test_the_suggested_regions_are_accepted():
    regions = parse(suggestion_for({"replication": BLOCKS["replication"]})).regions
    assert list(regions.backups) == BLOCKS["replication"]["backup_regions"]


@pytest.mark.parametrize("store", BLOCKS["backup_strategy"])
def test_the_suggested_backups_are_accepted(store):
    entry = suggestion_for({"backup_strategy": {store: BLOCKS["backup_strategy"][store]}})
    assert list(entry) == [store]
    parse({"backup_strategy": entry})


def test_the_specified_thresholds_are_the_defaults(tmp_path):
    specified = export_alerts(tmp_path, {"alert_thresholds": BLOCKS["alert_thresholds"]})
    assert specified == export_alerts(tmp_path, {"datasets": {}})


def test_a_threshold_reaches_prometheus_grafana_and_the_poller(tmp_path):
    document = {"alert_thresholds": {"critical": ["storage_utilization > 93%"]}}
    rules = {rule["alert"]: rule for rule in yaml.safe_load(export_alerts(tmp_path, document))["groups"][0]["rules"]}
    assert rules["StorageFills"]["expr"] == "tiering_storage_utilization > 0.93"
    assert rules["StorageFills"]["labels"] == {"severity": "critical"}
    assert '"value": 0.93' in export_alerts(tmp_path, document, "dashboard")

    from tiering.monitor import load_alert_rules

    sample = Sample({Series("storage_utilization", "a"): 0.9, Series("storage_utilization", "b"): 0.95})
    own_rules = load_alert_rules(tmp_path / "deployments" / "policies.yaml")
    poller = Poller([PolledStore("disks", lambda: sample, 600)], answer_seconds=600, rules=own_rules)
    poller.poll()
    poller.poll()
    assert list(poller.state.alerts) == [("StorageFills", "b")]


@pytest.mark.parametrize(
    ("conditions", "cause"),
    [
        (["error_rate > 5"], "above 100%"),
        (["error_rate < 5%"], "healthy values"),
        (["replication_lag > 60"], "needs the unit"),
        (["eror_rate > 5%"], "Did you mean 'error_rate'"),
        (["error_rate > 5%", "error_rate > 9%"], "two thresholds"),
        ([{"error_rate": 5}], "not a condition"),
        ("error_rate > 5%", "must be a list"),
    ],
)
def test_an_unclear_threshold_is_refused(conditions, cause):
    assert cause in refusal_of({"alert_thresholds": {"warning": conditions}})


@pytest.mark.parametrize(("name", "retention"), [("market_bars", "10y"), ("index_bars", "50y")])
def test_a_class_or_a_dataset_can_be_kept_indefinitely(name, retention):
    text = shipped_policy_with(name).replace(f"retention: {retention}", "retention: never")
    assert parse(text).dataset(name).policy.retention is None


def test_a_lock_without_an_end_is_refused():
    text = shipped_policy_with("audit_log").replace("retention: 7y", "retention: never")
    assert "needs an end date" in refusal_of(text)


@pytest.mark.slow
def test_nothing_expires_without_a_retention(fresh_settings, tmp_path):
    site = FewDatasets.on(fresh_settings, tmp_path, "market_bars", "news", "model_artifacts")
    site.ok("seed", "--symbols", 1, "--days", 1, "--at", NOW)
    site.set_policy(*((f"retention: {age}", "retention: never") for age in ("10y", "5y", "7y")))
    for name in site.datasets:
        site.move(name, "hot-to-warm", "warm-to-cold", "archive", "expire")
        site.ok("explain", name, "--at", NOW)
    oldest_tiers = site.sql("SELECT DISTINCT ON (dataset) tier FROM tiering.unit ORDER BY dataset, begin_at")
    assert oldest_tiers == [("cold",)] * 3
    site.ok("plan", "--at", NOW)
