"""The compose file: its schema, its versions, and the settings that reach our containers."""

from __future__ import annotations

import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from deployments.runtime.prefect_settings import SERVER_TUNING
from infra.make_env import IMAGES
from tests.infra.checkers import INFRA, planted, run
from tests.infra.manifests import COMPOSE, SERVICES
from tiering.embedded.install.lock import LOCKS, read_lock
from tiering.settings import Settings, load_settings
from tiering.upgrade.readers.shipped_policy import RELEASE_VARIABLE

STORES = {
    "postgres",
    "mongo",
    "mongo-replica-set",
    "s3",
    "prefect",
    "prefect-database",
    "redis-cluster",
    *(f"redis-{n}" for n in range(1, 7)),
}
OURS = sorted(name for name, service in SERVICES.items() if service["image"].startswith("tiering:"))
OF_THE_IMAGE = {"policies", "journal_dir", "app_data_dir"}
"""Settings that are paths, which the image defines for its containers."""
FAULTS = {
    "a misspelt key": ("depends_on:", "depend_on:"),
    "a value of another kind": ("init: true", "init: [1]"),
    "no such condition": ("service_healthy", "service_happy"),
}


def check(file: Path) -> int:
    return run("check-jsonschema", "--builtin-schema", "vendor.compose-spec", file).returncode


@pytest.mark.slow
def test_linter_passes() -> None:
    assert check(COMPOSE) == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_linter_finds_an_injected_fault(fault: str, tmp_path: Path) -> None:
    assert check(planted(COMPOSE, *FAULTS[fault], tmp_path)) != 0


def test_without_a_profile_the_stores_start() -> None:
    assert {name for name, service in SERVICES.items() if not service.get("profiles")} == STORES


def test_logs_and_run_history_are_bounded() -> None:
    lasting = {name: service for name, service in SERVICES.items() if "restart" in service}
    assert [name for name, service in lasting.items() if "max-size" not in str(service.get("logging"))] == []
    vacuum = "PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED"
    deployment = next(yaml.safe_load_all((INFRA / "kubernetes" / "prefect" / "server.yaml").read_text()))
    in_pod = {entry["name"]: entry for entry in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert SERVICES["prefect"]["environment"][vacuum] == in_pod[vacuum]["value"] == SERVER_TUNING[vacuum]


def test_every_image_has_a_version() -> None:
    loose = [
        name for name, service in SERVICES.items() if not re.search(r":v?(\$\{\w+:-)?\d+\.\d+\.?\d*", service["image"])
    ]
    assert loose == []


@pytest.mark.parametrize("name", OURS)
def test_our_containers_get_every_setting_and_can_write_nowhere_else(name: str) -> None:
    service = SERVICES[name]
    wanted = {f"TIERING_{field.upper()}" for field in Settings.model_fields.keys() - OF_THE_IMAGE}
    wanted.add(RELEASE_VARIABLE)  # an upgraded `.env` may have it
    assert {variable for variable in service["environment"] if variable.startswith("TIERING_")} == wanted
    assert service["read_only"]
    scratch = "${TIERING_SCRATCH_DIR:-scratch}:" + service["environment"]["TIERING_SCRATCH_DIR"]
    writable = ["/tmp", scratch, "${TIERING_BACKUP_DIR:-/dev/null}:${TIERING_BACKUP_DIR:-/mnt/no-backup-directory}"]
    if name == "recover":
        writable += SERVICES["postgres"]["volumes"]
    assert [volume for volume in service["volumes"] if not volume.endswith(":ro")] == writable


def test_every_line_of_env_reaches_the_configuration_backup() -> None:
    used = {name for file in INFRA.glob("compose*.yaml") for name in re.findall(r"(?<!\$)\$\{(\w+)", file.read_text())}
    for service in SERVICES.values():
        used |= {name for name, value in service.get("environment", {}).items() if value is None}
    passed = {name.removeprefix("HOST_ENV_") for name in SERVICES["worker"]["environment"]}
    passed |= set(yaml.safe_load((INFRA / "compose.platform.yaml").read_text())["services"]["worker"]["environment"])
    assert used - passed == {"TIERING_VERSION"}, "only the image's tag follows the checkout"


def test_the_monitor_keeps_its_history_in_a_named_volume() -> None:
    assert SERVICES["services"]["environment"]["TIERING_MONITOR_FILE"].partition(":-")[2].startswith("/var/tmp/")


def test_the_ui_calls_the_api_at_the_browsers_address() -> None:
    assert SERVICES["prefect"]["environment"].get("PREFECT_SERVER_UI_API_URL") == "/api"


def test_our_image_has_the_servers_that_test_restores_need() -> None:
    ours = {package.name: package.version for package in read_lock(LOCKS / "linux-64.json").servers}
    assert "embedded" in SERVICES["install"]["build"]["args"]["EXTRAS"]
    assert IMAGES["POSTGRES_IMAGE"].startswith(f"postgres:{ours['postgresql'].partition('.')[0]}-")
    assert ours["mongodb"].startswith(f"{IMAGES['MONGO_VERSION']}.")
    assert SERVICES["redis-1"]["image"] == f"redis:{ours['redis-server'].rpartition('.')[0]}"


def test_the_worker_sees_the_append_only_files_where_redis_has_them() -> None:
    [volume] = SERVICES["redis-1"]["volumes"]
    assert f"{volume}:ro" in SERVICES["worker"]["volumes"]


def test_generated_env_has_all_required_variables(tmp_path: Path) -> None:
    file = tmp_path / ".env"
    command = [sys.executable, INFRA / "make_env.py", "--file", file]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    lines = dict(line.split("=", 1) for line in file.read_text().splitlines())
    assert not [name for name, value in lines.items() if value in said]
    assert set(re.findall(r"\$\{(\w+):\?", COMPOSE.read_text())) <= lines.keys()
    # No character that Compose, a shell and kubectl would parse differently.
    assert all(re.fullmatch(r"[\w@%+=:,./?-]+", value) for value in lines.values())
    settings = load_settings(file)
    assert settings.is_one_database
    assert lines["POSTGRES_PASSWORD"] in settings.hot_pg_url.get_secret_value()
    before = file.read_bytes()
    assert subprocess.run(command, capture_output=True, check=False).returncode == 1
    assert file.read_bytes() == before


def test_temporary_aws_credentials_are_passed_through() -> None:
    passed = {name for name, value in SERVICES["worker"]["environment"].items() if value is None}
    assert {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"} <= passed
