"""Small installations for the tests of commands."""

import pytest

from tests.support.commands import AT, run  # noqa: F401 - a fixture
from tests.support.setups.few_datasets import write_policy


@pytest.fixture
def install(run, tmp_path, monkeypatch):  # noqa: F811
    """Return a function that limits the policy of `run` to some of the shipped datasets, and installs them."""

    def install_only(*names):
        monkeypatch.setenv("TIERING_POLICIES", write_policy(tmp_path / "policies.yaml", *names))
        done = run("install", "--at", AT)
        assert done.returncode == 0, done.stderr

    return install_only
