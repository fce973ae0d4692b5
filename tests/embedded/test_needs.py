"""Which servers an embedded stack leaves out."""

import pytest

from tests.policy.samples import DOCUMENTS, OWN
from tiering.embedded import Stack, find_unused_services
from tiering.embedded.external_services import URL_VARIABLES
from tiering.errors import PolicyError


@pytest.fixture
def project(tmp_path, monkeypatch):
    for variable in ("TIERING_POLICIES", *(name for names in URL_VARIABLES.values() for name in names)):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


def unused_with(project, policy):
    (project / "own.yaml").write_text(policy)
    (project / ".env").write_text("TIERING_POLICIES=own.yaml\n")
    return find_unused_services(project / ".stack", project)


def test_a_server_runs_if_the_policy_names_it_or_the_stack_has_its_data(project):
    assert find_unused_services(project / ".stack", project) == set()  # the shipped policy
    assert unused_with(project, OWN) == {"mongo", "redis"}
    assert unused_with(project, OWN + DOCUMENTS) == {"redis"}
    assert unused_with(project, OWN + "cache: redis") == {"mongo"}
    Stack(project / ".stack").status()
    assert unused_with(project, OWN) == {"mongo", "redis"}
    (project / ".stack/mongo/WiredTiger").touch()
    assert unused_with(project, OWN) == {"redis"}


def test_an_empty_url_switches_a_server_off_and_another_url_makes_it_external(project, monkeypatch):
    monkeypatch.setenv("TIERING_HOT_MONGO_URL", "")
    monkeypatch.setenv("TIERING_REDIS_URL", "redis://cache.invalid:6379/0")
    assert unused_with(project, OWN + DOCUMENTS) == {"mongo"}


def test_an_unreadable_policy_stops_only_a_new_stack(project):
    with pytest.raises(PolicyError, match="not YAML"):
        unused_with(project, "datasets: [")
    (project / ".stack/redis").mkdir(parents=True)
    (project / ".stack/redis/formed").touch()
    assert unused_with(project, "datasets: [") == {"mongo"}


def test_the_url_of_a_server_that_is_left_out_leaves_the_env_file(project):
    own = "TIERING_REDIS_URL=redis://cache.invalid:6379/0"
    Stack(project / ".stack", {"mongo"}).write_env(project / ".env", {"TIERING_REDIS_URL": own.partition("=")[2]})
    assert "TIERING_HOT_MONGO_URL" in (project / ".env").read_text()
    Stack(project / ".stack", unused={"mongo", "redis"}).write_env(project / ".env")
    assert [line for line in (project / ".env").read_text().splitlines() if "MONGO" in line or "REDIS" in line] == [own]
