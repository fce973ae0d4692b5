"""What `tiering policies lint` says about a policy that loads, and which stores a policy uses."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.policy.samples import CLASS, DOCUMENTS, OWN, TABLE
from tiering.policy.lint import PolicyFile, lint
from tiering.policy.parser import parse_policies
from tiering.policy.usage import used_stores

SHIPPED = (Path(__file__).parents[2] / "deployments/policies.yaml").read_text()
NO_WARM = "telemetry: {retention: 5y}\n"
FILES = "  scans: {class: telemetry, hot: s3, warm: s3, time_column: ts, key: [ts, key], unit: 1d, prefix: scans/}\n"
NOTHING = ("problem", "datasets", "nothing_moves")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (SHIPPED, []),
        (OWN, []),
        (OWN.replace("hot_to_warm: 7d, ", ""), []),
        (CLASS, [NOTHING, ("warning", "telemetry", "unused_class")]),
        (OWN + "Spare-2: 1d/–/–/1y\n", [("warning", "Spare-2", "unused_class")]),
        (OWN.replace("unit: 1d", "unit: 1d, state: state"), [NOTHING]),
        (f"{NO_WARM}datasets:\n{TABLE}", [NOTHING, ("warning", "datasets.readings", "stays_hot")]),
        (f"{NO_WARM}datasets:\n{DOCUMENTS}", [NOTHING, ("warning", "datasets.events", "stays_hot")]),
        (f"{NO_WARM}datasets:\n{FILES}", []),
        (f"{NO_WARM}datasets:\n{FILES}{TABLE}", [("warning", "datasets.readings", "stays_hot")]),
    ],
    ids=range(10),
)
def test_lint_reports_each_finding_with_its_severity_key_and_code(text, expected):
    found = lint(PolicyFile("p.yaml", text, parse_policies(text, "p.yaml")))
    assert [(one.severity, one.key, one.code) for one in found] == expected


def test_lint_reads_the_configured_file_and_exits_with_3_if_nothing_can_move(tmp_path):
    (tmp_path / "own.yaml").write_text(f"{NO_WARM}datasets:\n{TABLE}")
    (tmp_path / ".env").write_text("TIERING_POLICIES=own.yaml\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    command = [sys.executable, "-m", "tiering.cli", "policies", "lint", "--json"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    document = json.loads(done.stdout)
    assert (done.returncode, document["file"], document["problems"]) == (3, "own.yaml", 1)
    assert set(document["findings"][0]) == {"severity", "key", "code", "text", "remedy"}
    assert "problem: datasets: nothing can move" in done.stderr


@pytest.mark.parametrize(
    ("more", "stores"),
    [
        ("", set()),
        (FILES, set()),
        (DOCUMENTS, {"mongodb"}),
        ("cache: redis", {"redis"}),
        ("cache: none", set()),
        ("auto_scaling: {redis_cluster: {}}", {"redis"}),
        ("auto_scaling: {postgresql_replicas: {}}", set()),
        ("  views: {class: telemetry, collection: views, time_column: at, key: [_id], unit: 1d}", {"mongodb"}),
        ("backup_strategy: {mongodb: {}, lake: {}}", {"mongodb"}),
        ("disaster_recovery: {tiers: {1: {components: [postgresql_primary, redis]}}}", {"redis"}),
        ("disaster_recovery: {components: {shop: {store: mongodb}}}", {"mongodb"}),
    ],
)
def test_postgresql_and_s3_are_always_used_and_other_stores_if_named(more, stores):
    assert used_stores(OWN + more, "p.yaml") == {"postgresql", "s3"} | stores


def test_a_subject_of_files_is_a_warning():
    text = OWN + FILES.replace("unit: 1d", "unit: 1d, subject: owner")
    [finding] = lint(PolicyFile("p.yaml", text, parse_policies(text, "p.yaml")))
    assert (finding.severity, finding.key, finding.code) == ("warning", "datasets.scans.subject", "file_subject")
