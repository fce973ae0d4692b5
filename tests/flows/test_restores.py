"""The flows for files: archiving by age, requesting restores, and reporting when objects are readable."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

from flows.lifecycle import archive
from flows.restores import rehydrate_objects
from tasks.restores import AVAILABLE_EVENT
from tests.flows.events import events
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.setups.file_dataset import POLICIES, InstalledFiles
from tests.support.setups.flow_runs import artifact, environment
from tiering.cli.main import main
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import files as ops
from tiering.lifecycle.install import install_schemas
from tiering.policy.parser import parse_policies
from tiering.policy.spans import unit_bounds
from tiering.settings import Settings
from tiering.stores.ledger.objects import put_objects
from tiering.stores.opening import open_stores

pytestmark = pytest.mark.slow

LOOKS = 40


@pytest.fixture
def files(
    prefect: None, fresh_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[InstalledFiles]:
    """Three charts on a store with restores; two of them are known to be of three years ago."""
    (tmp_path / "policies.yaml").write_text(POLICIES)
    with Moto() as moto:
        moto.restore_in_steps(LOOKS)
        changed = {"s3_url": moto.url, "s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
        settings = fresh_settings.model_copy(update=changed)
        for name, value in environment(settings).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("TIERING_POLICIES", str(tmp_path / "policies.yaml"))
        with open_stores(settings, parse_policies(POLICIES, "test")) as stores:
            stores.objects.ensure_bucket(versioned=True)
            stores.files.ensure_bucket(versioned=True)
            install_schemas(stores)
            dataset = lifecycle.require_dataset(stores, "charts")
            made = InstalledFiles(stores, dataset, unit_bounds(datetime.now(UTC), dataset.unit)[0])
            for name in ("old1", "old2", "new"):
                made.write(name)
            grow_old(made, "old1", "old2")
            yield made


def grow_old(files: InstalledFiles, *names: str) -> None:
    begin = files.today - timedelta(days=1100)
    records = [r for found in ops.list_objects_by_unit(files.stores, files.dataset).values() for r in found]
    old = [replace(r, begin=begin, created_at=begin) for r in records if r.key.removeprefix("charts/") in names]
    with files.stores.warm.transaction("grow", "old") as connection:
        put_objects(connection, old)


def run(flow: Any, **parameters: Any) -> Any:
    return flow(**{"at": datetime.now(UTC), **parameters}, return_state=True)


def test_archived_files_are_restored_on_request_and_reported(
    files: InstalledFiles, capsys: pytest.CaptureFixture[str]
) -> None:
    began_at = datetime.now(UTC)
    state = run(archive, dataset="charts")
    assert state.name == "Completed"
    assert state.message.startswith("1 unit done; archive: ")
    assert files.classes() == {"old1": "DEEP_ARCHIVE", "old2": "DEEP_ARCHIVE", "new": "STANDARD"}
    assert run(archive, dataset="charts").message == "0 units done"

    for row in files.rows():
        for _ in range(LOOKS):
            files.stores.files.stat(row.key)
    state = run(rehydrate_objects, dataset="charts", days=3)
    assert state.is_completed()
    assert "2 restores requested, the last ready about" in state.message
    assert {row["state"] for row in artifact("restores-requested")} == {"REQUESTED"}
    assert run(rehydrate_objects).message.endswith("0 became readable")

    listed = command(capsys, "objects", "status", "--dataset", "charts", "--json")
    assert [found["restore_state"] for found in listed["objects"]] == ["REQUESTED", "REQUESTED"]

    for row in files.rows():
        for _ in range(LOOKS):
            files.stores.files.stat(row.key)
    assert run(rehydrate_objects).message == "0 restores requested; 2 became readable"
    assert {row["state"] for row in artifact("restores-changed")} == {"AVAILABLE"}
    told = events(AVAILABLE_EVENT, 2, began_at)
    assert {event["payload"]["dataset"] for event in told} == {"charts"}
    assert run(rehydrate_objects).message == "0 restores requested; 0 became readable"
    assert files.body("old1") == b"chart"

    listed = command(capsys, "objects", "list", "--prefix", "charts/", "--json")
    assert [found["storage_class"] for found in listed["objects"]] == ["DEEP_ARCHIVE", "DEEP_ARCHIVE"]
    asked = command(capsys, "objects", "restore", "--dataset", "charts", "--days", "2", "--json")
    assert [found["restore_state"] for found in asked["objects"]] == ["AVAILABLE", "AVAILABLE"]
    command(capsys, "objects", "restore", "--json", code=1)


def command(capsys: pytest.CaptureFixture[str], *words: str, code: int = 0) -> Any:
    capsys.readouterr()
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert ended.value.code == code
    said = capsys.readouterr().out
    return json.loads(said)
