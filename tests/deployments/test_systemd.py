"""`tiering systemd`."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from deployments.runtime.systemd import save_units, write_unit
from tests.cli.new_project import POLICY
from tests.support.difficult import TEXTS, covers
from tests.support.servers.receivers import http_receiver
from tests.support.setups.installation import Installation
from tests.support.wait import run_program
from tiering.errors import BadArgument
from tiering.launch import command_of


def print_unit(project, **variables):
    done = run_program(command_of("tiering.cli", "systemd", "--json"), project, {"PATH": "/usr/bin", **variables})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["unit"], done.stderr


def test_exported_settings_are_named_and_required_but_not_printed(tmp_path):
    (tmp_path / ".env").write_text("TIERING_FAN_OUT=2\n")
    # With only this URL, the project needs a policy of its own, which decides about the units.
    (tmp_path / "policies.yaml").write_text(POLICY.format(ages="{warm_to_cold: 1mo, retention: never}", unit="1mo"))
    unit, note = print_unit(tmp_path, TIERING_FAN_OUT="2", TIERING_HOT_PG_URL="postgresql://u:hunter2@db.invalid/x")
    assert f" up --foreground --dir {tmp_path}/.stack\n" in unit
    assert "EnvironmentFile=/etc/default/tiering\n" in unit
    assert "would lack them: TIERING_HOT_PG_URL." in note
    assert "hunter2" not in unit + note


def test_the_credentials_of_drivers_and_clouds_are_named_too(tmp_path):
    names = ["AWS_PROFILE", "AWS_SECRET_ACCESS_KEY", "AZURE_CLIENT_ID", "PGPASSWORD", "PGSSLROOTCERT", "https_proxy"]
    unit, note = print_unit(tmp_path, PGTZ="UTC", **dict.fromkeys(names, "hunter2"))
    assert [name for name in [*names, "PGTZ"] if name in note] == names
    assert "hunter2" not in unit + note


OWN_SERVERS = """
TIERING_HOT_PG_URL=postgresql://app@127.0.0.1:1/hot
TIERING_WARM_PG_URL=postgresql://app@127.0.0.1:2/warm
TIERING_HOT_MONGO_URL=mongodb://127.0.0.1:3/app
TIERING_S3_URL=http://127.0.0.1:4
"""


def list_commands(site):
    """Return the command of each unit that `tiering systemd` saves."""
    files = [site.directory / name for name in site.ok("systemd", "--into", "units").out.split()]
    return {file.stem: re.search("tiering.cli (.*)", file.read_text())[1] for file in files}


def test_each_service_that_up_does_not_start_gets_a_unit(tmp_path):
    site = Installation(tmp_path)
    site.set_policy()
    assert list(list_commands(site)) == ["tiering"]

    (tmp_path / ".env").write_text(OWN_SERVERS)
    commands = list_commands(site)

    assert commands.pop("tiering").startswith("up --foreground")
    assert commands == {
        "tiering-wal-hot": "stream postgresql --source hot",
        "tiering-wal-warm": "stream postgresql --source warm",
        "tiering-oplog": "stream mongodb",
    }
    printed = site.ok("systemd")
    assert re.search("Wants=(.*)", printed.out)[1].split()[1:] == [f"{name}.service" for name in commands]
    assert "--into" in printed.err
    assert site.tiering("systemd", "--into", ".env").code == 2
    assert not (tmp_path / ".stack").exists()


def test_a_region_gets_a_unit_for_the_guard_that_spares_its_watchdog(tmp_path):
    site = Installation(tmp_path)
    site.set_policy()
    s3 = "TIERING_S3_URL=http://127.0.0.1:4\nTIERING_S3_ACCESS_KEY=a\nTIERING_S3_SECRET_KEY=b\n"
    (tmp_path / ".env").write_text(OWN_SERVERS.replace("TIERING_S3_URL=http://127.0.0.1:4\n", s3))
    assert "tiering-guard" not in list_commands(site)

    (tmp_path / ".env.eu-west-1").write_text(s3)

    assert list_commands(site)["tiering-guard"] == "guard"
    lines = (tmp_path / "units" / "tiering-guard.service").read_text().splitlines()
    assert {"KillMode=process", "Restart=always", "Type=notify"} <= set(lines)
    assert "After=network-online.target" not in lines


@covers("deployments/runtime/systemd.py:save_units")
def test_a_saved_unit_names_its_directory_exactly(tmp_path):
    for text in filter(str.isprintable, TEXTS.values()):
        project = Path(f"/srv/{text}/project")
        unit = write_unit("/usr/bin/python3", project, project, "ada", "/bin", needs_variables=False)
        save_units({"tiering.service": unit}, tmp_path)
        assert f"WorkingDirectory={project}\n" in (tmp_path / "tiering.service").read_text("utf-8").replace("%%", "%")


def test_a_path_cannot_add_a_line():
    with pytest.raises(BadArgument):
        write_unit("/usr/bin/python3", Path("/srv/a\nUser=root"), Path("/srv"), "ada", "/bin", needs_variables=False)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_unit_of_a_project_with_an_awkward_name(tmp_path):
    project = tmp_path / '100% "行情" $HOME'
    project.mkdir()
    (tmp_path / "tiering.service").write_text(print_unit(project)[0])
    done = run_program(["systemd-analyze", "verify", tmp_path / "tiering.service"])
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.slow
def test_a_failed_unit_notifies_once_although_its_settings_are_invalid(tmp_path):
    unit, _ = print_unit(tmp_path)
    after_stop = shlex.split(re.search("ExecStopPost=(.*)", unit)[1])
    with http_receiver() as (port, posts):
        (tmp_path / ".env").write_text(f"TIERING_NOTIFY_URLS=json://127.0.0.1:{port}/\nTIERING_FAN_OUT=many\n")
        counts = []
        for result in ("success", "exit-code", "exit-code", "success", "signal"):
            assert run_program(after_stop, tmp_path, {"SERVICE_RESULT": result}).returncode == 0
            counts.append(len(posts))
    assert counts == [0, 1, 1, 1, 2]
    assert (posts[0]["title"], "journalctl -u tiering" in posts[0]["message"]) == ("MonitorSilent", True)
