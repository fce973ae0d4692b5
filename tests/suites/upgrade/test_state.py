"""The current code opens everything that each release stored.

The released code builds a complete state and the current code continues on it. Both run live.py in a subprocess,
against the same stack. The released code is extracted from the Git history of this checkout. Releases up to 0.8.0 run
on an older Python with the libraries of 0.8.0, as they did for their users.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.suites.upgrade.releases import HERE, PROJECT, RELEASES, check_out, python_of, secantus_directory
from tests.support.setups.installation import Installation

STORES = {"postgresql", "mongodb", "redis", "application_data", "configuration", "lake"}
RELEASES_ON_WHEELS = ("7ade208", "647879d")  # later ones run the servers of conda-forge
MAGIC = b"TIERBK1"  # the first bytes of every encrypted object
FEATURES = {"adopt", "erasure", "evidence", "monitor", "preload", "recovery", "scaling", "silences"}
pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Upgrade:
    """One upgrade: the old release, the working directory, and what the old and the current version saw."""

    release: str
    directory: Path
    live: dict[str, Any]
    look: dict[str, Any]


def run_live(what: str, python: str | Path, project: Path, directory: Path) -> dict[str, Any]:
    """Run live.py with the code of a project."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    kept |= {name: value for name, value in os.environ.items() if name.startswith("TIERING_SERVERS_")}
    # The releases run on their wheels, unless PATH has other servers.
    kept["PATH"] = os.pathsep.join([os.defpath, str(secantus_directory())])
    # PyIceberg's threads share one evaluator of manifests, so a release's expiry could fail on a busy machine.
    kept["PYICEBERG_MAX_WORKERS"] = "1"
    command = [python, str(HERE / "live.py"), what, str(project), str(directory)]
    done = subprocess.run(command, env=kept | {"PYTHONPATH": str(project)}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    return dict(json.loads((directory / f"{what}.json").read_text(encoding="utf-8")))


@pytest.fixture(scope="module", params=RELEASES)
def upgrade(request: pytest.FixtureRequest) -> Iterator[Upgrade]:
    # Not pytest's own directory, which the user that runs PostgreSQL cannot enter.
    directory = Path(tempfile.mkdtemp(prefix="tiering-upgrade-"))
    directory.chmod(0o755)
    try:
        lived = run_live("live", python_of(request.param), check_out(request.param), directory)
        yield Upgrade(request.param, directory, lived, run_live("look", sys.executable, PROJECT, directory))
    finally:
        Installation(directory).tiering("stack", "down")
        shutil.rmtree(directory, ignore_errors=True)


def test_the_old_state_covers_every_tier_and_store(upgrade: Upgrade) -> None:
    """Otherwise the tests below could pass without checking anything."""
    answers = upgrade.live["answers"]
    units = answers["explain market_bars"]["units"]
    assert {unit["tier"] for unit in units} == {"hot", "warm", "cold"}
    assert any(unit["compressed"] for unit in units)
    assert "quarantined" in {reason["code"] for unit in units for reason in unit["reasons"]}
    assert answers["hold list"]["holds"]
    assert answers["run merge --dataset market_bars"]["receipts"]
    assert {backup["store"] for backup in answers["backups"]["backups"]} == STORES
    assert [name for name, rows in upgrade.live["rows"].items() if not rows] == ["index_bars"]  # it is never seeded


def test_servers_from_wheels_are_replaced_and_mongodb_has_a_new_backup(upgrade: Upgrade) -> None:
    stack = upgrade.directory / ".stack"
    programs = json.loads((stack / "stack.json").read_text())["programs"]
    assert {name for name, one in programs.items() if one["origin"] == "conda-forge"} == {"postgres", "redis", "mongo"}
    ran_on_wheels = upgrade.release in RELEASES_ON_WHEELS
    assert (stack / "mongo.secantusdb" / "data").is_dir() == ran_on_wheels
    before, after = (
        {one["backup_id"]: one for one in seen["answers"]["backups"]["backups"]}
        for seen in (upgrade.live, upgrade.look)
    )
    new_backups = [(after[new]["store"], after[new]["state"]) for new in after.keys() - before]
    assert new_backups == ([("mongodb", "PROVEN")] if ran_on_wheels else [])


def test_every_row_is_unchanged(upgrade: Upgrade) -> None:
    before = upgrade.live["rows"]
    after = upgrade.look["rows"]
    assert before.keys() <= after.keys()
    for name, rows in before.items():
        found = [row for row in after[name] if '"symbol": "LAST"' not in row]  # written after the old version's read
        assert (len(found), set(rows) - set(found)) == (len(rows), set()), name


def test_the_installation_has_an_id_and_owns_every_store(upgrade: Upgrade) -> None:
    ownership = upgrade.look["ownership"]
    assert (ownership["reason"], uuid.UUID(ownership["installation_id"]).version) == ("", 4)
    assert [store["owner"] for store in ownership["stores"]] == [ownership["database"]] * 4


def test_fsck_is_clean_before_and_after_new_moves(upgrade: Upgrade) -> None:
    for line in ("fsck --deep", "fsck"):
        assert upgrade.look["codes"][line] == 0, upgrade.look["answers"][line]


def test_every_backup_passes_a_test_restore(upgrade: Upgrade) -> None:
    restores = {line: answer for line, answer in upgrade.look["answers"].items() if line.endswith(" --prove")}
    assert {answer["backups"][0]["store"] for answer in restores.values()} == STORES
    for line, answer in restores.items():
        assert (upgrade.look["codes"][line], answer["backups"][0]["state"]) == (0, "PROVEN"), answer
    assert upgrade.look["wal-fetch"] == 0


def test_unflushed_journal_rows_are_written_exactly_once(upgrade: Upgrade) -> None:
    journal = upgrade.look["journal"]
    assert journal["before"] < journal["expected"], "the journal had no unflushed rows"
    assert (journal["is_written"], journal["after"]) == (True, journal["expected"])
    assert journal["session"] == {"page": "desk"}


def test_the_saved_plan_applies_or_is_refused_with_a_reason(upgrade: Upgrade) -> None:
    applied, code = (upgrade.look[kind]["plan --apply plan.json"] for kind in ("answers", "codes"))
    if code == 0:
        assert applied["receipts"]
        assert not applied["problems"]
    else:
        assert applied["error"]["cause"]
        assert applied["error"]["hint"]


def test_pending_moves_complete_and_holds_remain(upgrade: Upgrade) -> None:
    codes = {line: upgrade.look["codes"][line] for line in upgrade.look["codes"] if line.startswith(("run", "release"))}
    assert set(codes.values()) == {0}, codes
    stored_holds = upgrade.live["answers"]["hold list"]["holds"]
    for stored, listed in zip(stored_holds, upgrade.look["answers"]["hold list"]["holds"], strict=True):
        assert {key: listed[key] for key in stored} == stored
        assert listed["units"] == [listed["name"]]


def test_feature_state_is_read_and_continued(upgrade: Upgrade) -> None:
    """See features.py. The first release lacks most of these features, so it stores none of this state."""
    stored = upgrade.live["features"]
    assert {name for name, state in stored.items() if state} == (set() if upgrade.release == RELEASES[0] else FEATURES)
    assert upgrade.look["features"] == stored


def test_no_command_that_worked_reports_an_error(upgrade: Upgrade) -> None:
    worked = {line for line, document in upgrade.live["answers"].items() if "error" not in (document or {})}
    failed = {line: document for line, document in upgrade.look["answers"].items() if "error" in (document or {})}
    assert not {line: document for line, document in failed.items() if line in worked}


def test_the_views_keep_their_columns(upgrade: Upgrade) -> None:
    for name, columns in upgrade.live["views"].items():
        new_name = "refuse_stale()" if name == "warn()" else name  # a helper that only the views call
        assert upgrade.look["views"][new_name][: len(columns)] == columns, name


@pytest.mark.parametrize("upgrade", RELEASES[:1], indirect=True)
def test_a_changed_header_of_encrypted_objects_is_detected(upgrade: Upgrade, tmp_path: Path) -> None:
    """Verification fails with a copy of the code that expects different magic bytes in encrypted objects."""
    shutil.copytree(PROJECT / "tiering", tmp_path / "tiering", ignore=shutil.ignore_patterns("__pycache__"))
    (file,) = (path for path in tmp_path.rglob("*.py") if b'= b"' + MAGIC in path.read_bytes())
    file.write_bytes(file.read_bytes().replace(b'= b"' + MAGIC, b'= b"~' + MAGIC))
    command = [sys.executable, "-m", "tiering.cli", "backups", "verify", "--store", "configuration", "--json"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=upgrade.directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode != 0, done.stdout
