"""An upgrade changes no installation's policy, and a new installation gets the current one."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from infra.make_env import COMPOSE, make_lines
from tests.suites.upgrade.releases import RELEASES, check_out, python_of
from tests.support.setups.installation import Installation
from tiering.embedded import Stack
from tiering.model.policy_files import DEPLOYED_POLICIES, OWN_POLICIES, digest_policy
from tiering.settings import BUILT_IN_POLICIES, configured_policies, load_settings
from tiering.upgrade.policy_file import BESIDE_BUILT_IN, keep_policy
from tiering.upgrade.readers.shipped_policy import DIGESTS, POLICY_OF_0_3, is_released_policy

RECORDED = "TIERING_SHIPPED_POLICY=0.4\n"
STRAY = "own: {warm_to_cold: 1d, retention: 2d}\ndatasets: {}\n"


@pytest.fixture
def env(tmp_path, monkeypatch):
    """The `.env` of an installation whose PostgreSQL is stopped."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("TIERING_") and "SERVERS" not in name]:
        monkeypatch.delenv(name)
    url = f"postgresql:///a?host={tmp_path}"
    file = tmp_path / ".env"
    file.write_text(f"TIERING_HOT_PG_URL={url}\nTIERING_WARM_PG_URL={url}\nTIERING_LAKE={tmp_path}/lake\n")
    return file


def rules_of(file):
    """Leave out `late`, which says what the datasets of earlier releases did without it."""
    return yaml.safe_load(re.sub(r"(?m)^ *late: (accept|replace).*\n", "", Path(file).read_text()))


def rules_of_release(release):
    return rules_of(check_out(release) / DEPLOYED_POLICIES)


def policy_in_force():
    assert load_settings().policies.resolve() == configured_policies().resolve()
    return configured_policies()


def write_earlier_stack(state):
    Path(".stack/postgres").mkdir(parents=True)
    Path(".stack/mongo/data").mkdir(parents=True)
    Path(".stack/stack.json").write_text(json.dumps(state))


@pytest.mark.parametrize("release", RELEASES[2:])
def test_the_policy_of_each_release_since_0_3_is_known(release):
    assert is_released_policy(check_out(release) / DEPLOYED_POLICIES)


def test_the_policies_that_installations_run_on_are_still_available():
    assert digest_policy(BUILT_IN_POLICIES.read_bytes()) == DIGESTS["0.10"], "see extending.md on the shipped policy"
    assert rules_of(BUILT_IN_POLICIES) == rules_of_release("e029a591b")
    assert rules_of(POLICY_OF_0_3) == rules_of_release(RELEASES[2])


def test_the_policy_of_0_3_takes_the_same_late_writes_as_the_built_in_one():
    current, saved = (yaml.safe_load(file.read_text())["datasets"] for file in (BUILT_IN_POLICIES, POLICY_OF_0_3))
    assert {name: saved[name].get("late") for name in saved} == {name: current[name].get("late") for name in saved}


@pytest.mark.parametrize("has_stray", [False, True])
@pytest.mark.parametrize(("line", "release"), [(RECORDED, "e029a591b"), ("", "554dd816")], ids=["0.9", "0.3"])
def test_an_earlier_stack_gets_its_policy_as_a_file_once(env, line, release, has_stray):
    env.write_text(env.read_text() + line)
    write_earlier_stack({})
    if has_stray:
        OWN_POLICIES.write_text(STRAY)

    assert keep_policy(print) == policy_in_force() == DEPLOYED_POLICIES
    assert rules_of(DEPLOYED_POLICIES) == rules_of_release(release)

    edited = f"age_from: calendar\n{DEPLOYED_POLICIES.read_text()}"
    DEPLOYED_POLICIES.write_text(edited)
    assert keep_policy(pytest.fail) is None
    assert policy_in_force().read_text() == edited


@pytest.mark.parametrize(
    ("state", "release"), [({"initial": {"TIERING_SHIPPED_POLICY": "0.4"}}, "e029a591b"), ({}, "554dd816")]
)
def test_an_earlier_stack_keeps_its_policy_when_its_env_file_is_lost(env, state, release):
    env.unlink()
    write_earlier_stack(state)
    OWN_POLICIES.write_text(STRAY)
    keep_policy(print)
    Stack(env.parent / ".stack", {"postgres", "s3"}).write_env(env)
    assert rules_of(policy_in_force()) == rules_of_release(release)


def test_a_checkout_keeps_the_policy_of_0_3_beside_the_built_in_one(env):
    write_earlier_stack({})
    DEPLOYED_POLICIES.parent.mkdir()
    DEPLOYED_POLICIES.symlink_to(BUILT_IN_POLICIES)
    assert keep_policy(print) == policy_in_force() == BESIDE_BUILT_IN
    assert rules_of(BESIDE_BUILT_IN) == rules_of(POLICY_OF_0_3)


def test_a_copy_of_the_built_in_policy_stays_the_policy(env):
    write_earlier_stack({})
    DEPLOYED_POLICIES.parent.mkdir()
    shutil.copy(BUILT_IN_POLICIES, DEPLOYED_POLICIES)
    OWN_POLICIES.write_text(STRAY)
    assert keep_policy(print) == policy_in_force() == DEPLOYED_POLICIES
    assert DEPLOYED_POLICIES.read_text() == BUILT_IN_POLICIES.read_text()


@pytest.mark.parametrize(("recorded", "expected"), [("0.4", BUILT_IN_POLICIES), ("0.3", POLICY_OF_0_3)])
def test_the_settings_of_containers_are_not_changed_and_keep_their_policy(env, recorded, expected):
    text = f"{env.read_text()}POSTGRES_PASSWORD=a\nS3_SECRET_KEY=a\nTIERING_SHIPPED_POLICY={recorded}\n"
    env.write_text(text)
    OWN_POLICIES.write_text(STRAY)
    assert keep_policy(pytest.fail) == policy_in_force() == expected
    assert (env.read_text(), DEPLOYED_POLICIES.exists()) == (text, False)


def test_new_installations_get_the_current_policy(env):
    env.unlink()
    assert configured_policies() == BUILT_IN_POLICIES
    Stack(env.parent / ".stack", {"postgres", "s3"}).write_env(env)
    Path(".stack/postgres").mkdir(exist_ok=True)
    assert (keep_policy(pytest.fail), policy_in_force()) == (None, BUILT_IN_POLICIES)
    env.write_text("".join(f"{name}={value}\n" for name, value in make_lines(COMPOSE).items()))
    assert policy_in_force() == BUILT_IN_POLICIES


@pytest.mark.slow
def test_only_the_ledger_shows_that_an_installation_runs_on_the_policy_of_0_3(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    shutil.rmtree(tmp_path / "deployments")
    with site.entered():
        variables = os.environ | {"PYTHONPATH": str(check_out(RELEASES[-1]))}
        command = [python_of(RELEASES[-1]), "-m", "tiering.cli", "install", "--class", "audit_logs"]
        subprocess.run(command, env=variables, check=True)
    (tmp_path / OWN_POLICIES).write_text(STRAY)

    for _ in range(2):  # before and after the ledger's migration
        assert "run `tiering install`" in " ".join(site.tiering("hold", "list").err.split())
    site.ok("install", "--class", "audit_logs")

    site.ok("hold", "list")
    assert f"TIERING_POLICIES={DEPLOYED_POLICIES}" in (tmp_path / ".env").read_text()
    assert rules_of(tmp_path / DEPLOYED_POLICIES) == rules_of_release(RELEASES[2])
