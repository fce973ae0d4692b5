"""Settings are validated once, and again after any change of their sources."""

import os
from pathlib import Path

import pytest
from dotenv import dotenv_values

from tiering.config.env_file import save_variables
from tiering.errors import SettingsError
from tiering.model.policy_files import DEPLOYED_POLICIES, OWN_POLICIES
from tiering.settings import BUILT_IN_POLICIES, configured_policies, load_settings

REQUIRED = "TIERING_HOT_PG_URL=postgresql://a\nTIERING_WARM_PG_URL=postgresql://a\nTIERING_S3_URL=http://a\n"


def test_settings_follow_the_file_the_environment_and_the_directory(tmp_path, monkeypatch):
    def write(directory, bucket):
        directory.mkdir(exist_ok=True)
        (directory / ".env").write_text(f"{REQUIRED}TIERING_LAKE_BUCKET={bucket}\n")
        os.utime(directory / ".env", (0, 0))
        monkeypatch.chdir(directory)
        return load_settings().lake_bucket

    monkeypatch.delenv("TIERING_LAKE_BUCKET", raising=False)
    assert [write(tmp_path, "one"), write(tmp_path, "two"), write(tmp_path / "other", "six")] == ["one", "two", "six"]
    for site in ("east", "west"):
        monkeypatch.setenv("SITE", site)
        assert write(tmp_path, "${SITE}") == site
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    assert load_settings(Path("~/.env")).lake_bucket == "six"
    monkeypatch.setenv("TIERING_LAKE_BUCKET", "exported")
    assert load_settings().lake_bucket == "exported"


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("TIERING_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_warm_url_is_the_hot_one_by_default_also_after_a_new_password(project):
    (project / ".env").write_text("TIERING_HOT_PG_URL=postgresql://u:old@a/b\nTIERING_S3_URL=http://a\n")
    settings = load_settings()
    save_variables(project / ".env", {"TIERING_HOT_PG_URL": "postgresql://u:new@a/b"})
    assert settings.warm_pg_url.get_secret_value() == "postgresql://u:new@a/b"
    assert settings.is_one_database


@pytest.mark.parametrize(
    ("line", "default_file", "expected"),
    [
        ("", None, "own"),
        ("", "copied", "own"),
        ("", "edited", "deployed"),
        ("TIERING_WARM_PG_URL=postgresql://a", None, "own"),
        ("TIERING_WARM_PG_URL=postgresql://a", "edited", "deployed"),
    ],
)
def test_policies_yaml_is_the_default_unless_the_deployed_file_is_edited(project, line, default_file, expected):
    (project / ".env").write_text(f"TIERING_HOT_PG_URL=postgresql://a\nTIERING_S3_URL=http://a\n{line}\n")
    OWN_POLICIES.write_text("datasets: {}")
    if default_file:
        DEPLOYED_POLICIES.parent.mkdir()
        DEPLOYED_POLICIES.write_text(BUILT_IN_POLICIES.read_text() if default_file == "copied" else "datasets: {}")
    file = load_settings().policies
    assert configured_policies() == file == {"own": OWN_POLICIES, "deployed": DEPLOYED_POLICIES}[expected]


@pytest.mark.parametrize("value", ["postgresql://u:p%40$x@h/d?a=1&b=2", "/home/张 三/it's/lake", 'a"b#c'])
def test_saving_a_variable_keeps_the_applications_lines_and_permissions(project, value):
    file = project / ".env"
    kept = '# the shop\r\nKEY="two\nTIERING_X=lines"\r\nexport DEBUG=1'
    file.write_bytes(f"export TIERING_X=old\n{kept}".encode())
    file.chmod(0o640)
    save_variables(file, {"TIERING_X": value})
    assert dotenv_values(file) == {"KEY": "two\nTIERING_X=lines", "DEBUG": "1", "TIERING_X": value}
    assert file.read_bytes().startswith(kept.encode())
    assert file.stat().st_mode & 0o777 == 0o640


def test_a_file_with_only_our_settings_is_private_and_an_unquotable_value_changes_nothing(project):
    file = project / ".env"
    file.write_text("TIERING_X=1\n")
    file.chmod(0o644)
    save_variables(file, {"TIERING_Y": "2"})
    with pytest.raises(SettingsError, match="TIERING_Z") as error:
        save_variables(file, {"TIERING_Z": "secret'$1"})
    assert "secret" not in str(error.value)
    assert file.read_text() == "TIERING_X=1\nTIERING_Y=2\n"
    assert file.stat().st_mode & 0o777 == 0o600
