"""What each release stored opens whole: its code makes a state that has everything, today's code lives on in it.

Both run in processes of their own (live.py), on one stack. The old code comes from the history of this checkout.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.upgrade.answers import command_of, lost_keys
from tests.upgrade.compare import lost
from tests.upgrade.test_offered import HERE, PROJECT, RELEASES, offered_by, read_record

CODE = ("tiering", "tasks", "flows", "deployments", "infra", "Makefile", "prefect.yaml", "pyproject.toml")
STORES = {"postgresql", "mongodb", "redis", "application_data", "configuration", "lake"}
ANSWERED: dict[str, Any] = read_record("answered", RELEASES[0])
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.version_info >= (3, 14), reason="the releases' servers have no wheels for this Python"),
]


@dataclass(frozen=True)
class Upgrade:
    """Where it happened, and what the two versions saw."""

    directory: Path
    live: dict[str, Any]
    look: dict[str, Any]


def check_out(commit: str) -> Path:
    """Unpack released code, in a place where what it compiles is found again."""
    place = PROJECT / "build" / "upgrade" / commit
    if not place.exists():
        done = subprocess.run(["git", "archive", commit, *CODE], cwd=PROJECT, capture_output=True, check=False)
        if done.returncode != 0:
            why = done.stderr.decode().strip()
            pytest.fail(f"needs commit {commit}: clone fully, or run `git fetch --unshallow`. Git says: {why}")
        place.parent.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=place.parent))
        with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
            archive.extractall(unfinished, filter="data")
        unfinished.rename(place)
    return place


@pytest.mark.parametrize("release", RELEASES)
def test_the_record_matches_the_released_code(release: str) -> None:
    """A failing comparison must be fixed in the code, not by editing the record."""
    assert offered_by(check_out(release)) == read_record("offered", release)


def run_live(what: str, project: Path, directory: Path) -> dict[str, Any]:
    """Run live.py with the code of a project."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    kept |= {name: value for name, value in os.environ.items() if name.startswith("TIERING_SERVERS_")}
    kept["PATH"] = os.defpath  # the releases run on their wheels, unless PATH has other servers
    command = [sys.executable, str(HERE / "live.py"), what, str(project), str(directory)]
    done = subprocess.run(command, env=kept | {"PYTHONPATH": str(project)}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    return dict(json.loads((directory / f"{what}.json").read_text(encoding="utf-8")))


@pytest.fixture(scope="module", params=RELEASES)
def upgrade(request: pytest.FixtureRequest) -> Iterator[Upgrade]:
    # Not pytest's own directory, which is closed to the user that PostgreSQL runs as.
    directory = Path(tempfile.mkdtemp(prefix="tiering-upgrade-"))
    directory.chmod(0o755)
    try:
        lived = run_live("live", check_out(request.param), directory)
        yield Upgrade(directory, lived, run_live("look", PROJECT, directory))
    finally:
        subprocess.run([sys.executable, "-m", "tiering.cli", "stack", "down"], cwd=directory, check=False)
        shutil.rmtree(directory, ignore_errors=True)


def test_the_state_had_everything(upgrade: Upgrade) -> None:
    """Else the tests below would say little."""
    answers = upgrade.live["answers"]
    units = answers["explain market_bars"]["units"]
    assert {unit["tier"] for unit in units} == {"hot", "warm", "cold"}
    assert any(unit["compressed"] for unit in units)
    assert "quarantined" in {reason["code"] for unit in units for reason in unit["reasons"]}
    assert answers["hold list"]["holds"]
    assert answers["run merge --dataset market_bars"]["receipts"]
    assert {backup["store"] for backup in answers["backups"]["backups"]} == STORES
    assert [name for name, rows in upgrade.live["rows"].items() if not rows] == ["index_bars"]  # no seed makes them


def test_the_servers_of_the_wheels_were_replaced_and_mongodb_has_a_new_backup(upgrade: Upgrade) -> None:
    stack = upgrade.directory / ".stack"
    programs = json.loads((stack / "stack.json").read_text())["programs"]
    assert {name for name, one in programs.items() if one["origin"] == "conda-forge"} == {"postgres", "redis", "mongo"}
    assert (stack / "mongo.secantusdb" / "data").is_dir()
    before, after = (
        {one["backup_id"]: one for one in seen["answers"]["backups"]["backups"]}
        for seen in (upgrade.live, upgrade.look)
    )
    assert [(after[new]["store"], after[new]["state"]) for new in after.keys() - before] == [("mongodb", "PROVEN")]


def test_every_row_is_there_unchanged(upgrade: Upgrade) -> None:
    before, after = upgrade.live["rows"], upgrade.look["rows"]
    assert before.keys() <= after.keys()
    for name, rows in before.items():
        found = [row for row in after[name] if '"symbol": "LAST"' not in row]  # written after the old code had counted
        assert (len(found), set(rows) - set(found)) == (len(rows), set()), name


def test_the_stores_agree_before_and_after_life_goes_on(upgrade: Upgrade) -> None:
    for line in ("fsck --deep", "fsck"):
        assert upgrade.look["codes"][line] == 0, upgrade.look["answers"][line]


def test_every_backup_is_read_restored_and_proven(upgrade: Upgrade) -> None:
    proofs = {line: answer for line, answer in upgrade.look["answers"].items() if line.startswith("verify ")}
    assert {answer["backups"][0]["store"] for answer in proofs.values()} == STORES
    for line, answer in proofs.items():
        assert (upgrade.look["codes"][line], answer["backups"][0]["state"]) == (0, "PROVEN"), answer
    assert upgrade.look["log file"] == 0


def test_what_only_the_journal_had_is_written_once(upgrade: Upgrade) -> None:
    journal = upgrade.look["journal"]
    assert journal["before"] < journal["expected"], "nothing was left for the journal to bring"
    assert (journal["is_written"], journal["after"]) == (True, journal["expected"])
    assert journal["session"] == {"page": "desk"}


def test_the_sealed_plan_applies_or_is_refused_for_a_reason(upgrade: Upgrade) -> None:
    applied, code = (upgrade.look[kind]["plan --apply plan.json"] for kind in ("answers", "codes"))
    if code == 0:
        assert applied["receipts"]
        assert not applied["problems"]
    else:
        assert applied["error"]["cause"]
        assert applied["error"]["hint"]


def test_what_was_held_back_goes_on(upgrade: Upgrade) -> None:
    codes = {line: upgrade.look["codes"][line] for line in upgrade.look["codes"] if line.startswith(("run", "release"))}
    assert set(codes.values()) == {0}, codes
    assert upgrade.look["answers"]["hold list"] == upgrade.live["answers"]["hold list"]


def test_every_key_of_every_document_is_there(upgrade: Upgrade) -> None:
    """Of those documents that both versions gave; lists that are empty now tell nothing."""
    lost = {
        line: found
        for line, document in upgrade.look["answers"].items()
        if document and "error" not in document
        if (found := lost_keys(ANSWERED["documents"].get(command_of(line), ()), document))
    }
    assert not lost, "Scripts read these keys of the answer with --json."


def test_the_views_have_their_columns(upgrade: Upgrade) -> None:
    problems = list(lost(ANSWERED["views"], upgrade.look["views"], "live"))
    assert not problems, "SQL clients read these."


def test_a_changed_header_of_stored_objects_is_noticed(upgrade: Upgrade, tmp_path: Path) -> None:
    """The same code but for the first bytes by which it knows a sealed object."""
    shutil.copytree(PROJECT / "tiering", tmp_path / "tiering", ignore=shutil.ignore_patterns("__pycache__"))
    file = tmp_path / "tiering" / "stores" / "vault" / "sealing.py"
    text = file.read_text(encoding="utf-8")
    assert 'MAGIC = b"' in text
    file.write_text(text.replace('MAGIC = b"', 'MAGIC = b"~'), encoding="utf-8")
    command = [sys.executable, "-m", "tiering.cli", "verify", "--store", "configuration", "--json"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=upgrade.directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode != 0, done.stdout
