"""The fixture of the tests of what is deployed."""

import os

import pytest
import yaml

from deployments.derive import derive
from tests.deployments.projects import SETTINGS


@pytest.fixture
def derived(tmp_path, monkeypatch):
    """Return a function that writes a project into the working directory and derives its deployments."""
    for name in [name for name in os.environ if name.startswith("TIERING_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "deployments").mkdir()

    def write(policy, prefect=None, without=(), pool="local"):
        (tmp_path / "deployments" / "policies.yaml").write_text(policy)
        lines = (f"TIERING_{name.upper()}={value}\n" for name, value in SETTINGS.items() if name not in without)
        (tmp_path / ".env").write_text("".join(lines))
        if prefect is not None:
            (tmp_path / "prefect.yaml").write_text(prefect if isinstance(prefect, str) else yaml.safe_dump(prefect))
        return derive(tmp_path, pool)

    return write
