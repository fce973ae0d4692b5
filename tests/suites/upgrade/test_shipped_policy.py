"""An upgrade changes no installation's policy, and a new installation gets the current one."""

import os
import shutil
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from infra.make_env import COMPOSE, make_lines
from tests.suites.upgrade.releases import RELEASES, check_out
from tests.support.wait import run_program
from tiering.compat.shipped_policy import is_released_policy
from tiering.embedded import Stack
from tiering.launch import PROJECT
from tiering.settings import configured_policies, load_settings

CURRENT, RELEASED = (Path(PROJECT, "deployments", name) for name in ("policies.yaml", "policies-0.3.yaml"))
COPIES = [yaml.safe_load(file.read_text()) for file in CURRENT.parent.glob("policies-*.yaml")]
KEPT = RELEASED if yaml.safe_load(CURRENT.read_text()) in COPIES else CURRENT
"""The policy of an earlier installation. A change that is not yet released counts as its owner's edit."""
OLD_ENV = "TIERING_HOT_PG_URL=postgresql:///a\nTIERING_WARM_PG_URL=postgresql:///a\nTIERING_S3_URL=http://127.0.0.1:1\n"


@pytest.fixture
def env(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("TIERING_") and "SERVERS" not in name]:
        monkeypatch.delenv(name)
    return tmp_path / ".env"


def policy_in_force(env):
    assert load_settings(env).policies.resolve() == configured_policies(env).resolve()
    return configured_policies(env).resolve()


def write_stack_env(env):
    Stack(env.parent / ".stack", {"postgres", "s3"}).write_env(env)


@pytest.mark.parametrize("release", RELEASES[2:])
def test_the_policy_of_each_release_since_0_3_is_shipped(release):
    assert is_released_policy(check_out(release) / "deployments" / "policies.yaml")


def test_a_release_has_a_copy_of_its_policy():
    """Without the copy, the upgrade would change the policy of installations from before 0.4."""
    headings = [line for line in Path(PROJECT, "CHANGELOG.md").read_text().splitlines() if line.startswith("## ")]
    assert headings[0].endswith("unreleased") or is_released_policy(CURRENT), "see extending.md on releases"


def test_the_client_package_has_every_shipped_policy():
    build = tomllib.loads(Path(PROJECT, "infra/client/pyproject.toml").read_text())["tool"]["hatch"]["build"]
    included = build["targets"]["wheel"]["force-include"]
    for file in CURRENT.parent.glob("policies*.yaml"):
        assert included[f"../../deployments/{file.name}"] == f"tiering/project/deployments/{file.name}"


def test_an_earlier_installation_keeps_its_policy_until_it_opts_in(env, monkeypatch):
    env.write_text(OLD_ENV)
    write_stack_env(env)
    assert load_settings(env).shipped_policy == "0.3"
    assert policy_in_force(env) == KEPT
    monkeypatch.chdir(PROJECT)  # a checkout after `git pull`
    assert policy_in_force(env) == KEPT
    env.write_text(OLD_ENV + "TIERING_SHIPPED_POLICY=0.4\n")
    write_stack_env(env)
    assert policy_in_force(env) == CURRENT


def test_an_earlier_stack_keeps_its_policy_when_its_env_file_is_lost(env):
    (env.parent / ".stack").mkdir()
    (env.parent / ".stack" / "stack.json").write_text("{}")
    write_stack_env(env)
    assert load_settings(env).shipped_policy == "0.3"
    assert policy_in_force(env) == KEPT


def test_new_installations_get_the_current_policy(env):
    assert configured_policies() == CURRENT
    for _ in range(2):
        write_stack_env(env)
        assert policy_in_force(env) == CURRENT
    env.write_text("".join(f"{name}={value}\n" for name, value in make_lines(COMPOSE).items()))
    assert policy_in_force(env) == CURRENT


def test_a_copy_of_the_shipped_policy_counts_as_the_users_own_policy(env):
    env.write_text(OLD_ENV)
    (env.parent / "deployments").mkdir()
    copy = Path(shutil.copy(CURRENT, env.parent / "deployments"))
    assert policy_in_force(env) == copy


def test_an_edited_policy_in_a_checkout_counts_as_the_users_own_policy(tmp_path):
    for name in (
        "tiering/__init__.py",
        "tiering/launch.py",
        "tiering/compat/__init__.py",
        "tiering/compat/shipped_policy.py",
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(Path(PROJECT, name), tmp_path / name)
    (tmp_path / "deployments").mkdir()
    for file in CURRENT.parent.glob("policies-*.yaml"):
        shutil.copy(file, tmp_path / "deployments")
    pulled = CURRENT.with_name("policies-0.4.yaml").read_text() + "# A comment is no edit.\n"
    code = "from tiering.compat.shipped_policy import *\n"
    code += "print(policy_of_release(Path('deployments/policies.yaml'), '0.3'))"
    for retention, expected in (("10y", RELEASED), ("20y", CURRENT)):
        (tmp_path / "deployments/policies.yaml").write_text(pulled.replace("10y", retention))
        assert Path(run_program([sys.executable, "-c", code], tmp_path).stdout.strip()).name == expected.name
