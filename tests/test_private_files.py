"""Secrets stay private without any setting, and a command under sudo leaves the files to their owner."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from dotenv import dotenv_values

from tests.support.setups.installation import Installation
from tiering.config.env_file import EnvFile, save_variables
from tiering.embedded import StackState
from tiering.embedded.env_file import update_env
from tiering.errors import SettingsError
from tiering.process.files import replace_file

SECRETS = [{"TIERING_BACKUP_KEY": "hunter2"}, {"TIERING_HOT_PG_URL": "postgresql://ann:hunter2@db/shop"}]
ANN = 54321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def git(*words):
    return subprocess.check_output(["git", *words], text=True)


def follow_hint(error):
    subprocess.run(re.search("`(.*?)`", error.value.hint)[1], shell=True, check=True)


@pytest.mark.parametrize("secret", SECRETS)
def test_a_secret_is_not_saved_in_a_shared_file_that_everybody_can_read(secret):
    file = Path(".env")
    file.write_text("AWS_REGION=eu-west-1\n")
    file.chmod(0o644)
    save_variables(file, {"TIERING_LAKE": "/lake", "TIERING_WARM_PG_URL": "postgresql://ann@db:5432/shop"})
    with pytest.raises(SettingsError) as error:
        save_variables(file, secret)
    assert "hunter2" not in file.read_text() + str(error.value)

    follow_hint(error)
    save_variables(file, secret)

    assert (file.stat().st_mode & 0o777, secret.items() <= dotenv_values(file).items()) == (0o600, True)


@pytest.mark.parametrize("is_repository_first", [True, False])
def test_git_add_stages_no_secret(is_repository_first):
    Path(".gitignore").write_text("build")
    if is_repository_first:
        git("init", "--quiet")
    for secret in SECRETS:
        save_variables(Path(".env"), secret)
        update_env(Path(".env.us-west-2"), secret, {}, is_key_changing=False)
    Path(".stack").mkdir()
    StackState(Path(".stack").absolute()).secret("postgres")

    git("init", "--quiet")
    git("add", ".")

    assert git("ls-files").split() == [".gitignore"]
    assert Path(".gitignore").read_text() == "build\n/.env\n/.env.us-west-2\n"


def test_a_secret_is_not_saved_in_a_file_that_git_tracks():
    file = Path(".env")
    file.write_text("TIERING_FAN_OUT=2\n")
    git("init", "--quiet")
    git("add", ".")
    with pytest.raises(SettingsError, match="Git tracks") as error:
        save_variables(file, SECRETS[0])

    follow_hint(error)
    save_variables(file, SECRETS[0])

    git("add", ".")
    assert git("ls-files").split() == [".gitignore"]


@as_root
def test_root_leaves_the_files_to_the_owner_of_the_project(tmp_path, tmp_path_factory):
    policy = tmp_path / "policies.yaml"
    policy.touch()
    for path in (tmp_path, policy):
        os.chown(path, ANN, ANN)
    lake = tmp_path_factory.mktemp("disk") / "lake"

    for secret in SECRETS:  # the first creates the file, and the second replaces it
        save_variables(Path(".env"), secret)
    with replace_file(policy) as file:
        file.write(b"# edited")
    Installation(tmp_path).ok("lake", "init", lake)

    assert {path.stat().st_uid for path in (*tmp_path.iterdir(), lake, *lake.iterdir())} == {ANN}


@as_root
def test_an_unreadable_env_file_is_named(tmp_path):
    save_variables(Path(".env"), SECRETS[0])
    tmp_path.chmod(0o755)
    os.seteuid(ANN)
    try:
        with pytest.raises(SettingsError, match="may not read the file"):
            EnvFile(Path(".env")).read_all()
    finally:
        os.seteuid(0)


@pytest.mark.slow
def test_a_plain_monitor_has_a_login(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)

    ran = site.ok("monitor", "--listen", "127.0.0.1:0", "--seconds", "1", "--no-alerts")

    password = site.setting("monitor_login").partition(":")[2]
    assert len(password) > 20
    assert password not in ran.out + ran.err
