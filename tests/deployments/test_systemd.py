"""`tiering systemd`."""

import json
import shutil
from pathlib import Path

import pytest

from deployments.runtime.systemd import write_unit
from tests.support.wait import run_program
from tiering.errors import BadArgument
from tiering.launch import command_of


def print_unit(project, **variables):
    done = run_program(command_of("tiering.cli", "systemd", "--json"), project, {"PATH": "/usr/bin", **variables})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["unit"], done.stderr


def test_exported_settings_are_named_and_required_but_not_printed(tmp_path):
    (tmp_path / ".env").write_text("TIERING_FAN_OUT=2\n")
    unit, note = print_unit(tmp_path, TIERING_FAN_OUT="2", TIERING_HOT_PG_URL="postgresql://u:hunter2@db.invalid/x")
    assert f" up --foreground --dir {tmp_path}/.stack\n" in unit
    assert "EnvironmentFile=/etc/default/tiering\n" in unit
    assert "not in .env: TIERING_HOT_PG_URL." in note
    assert "hunter2" not in unit + note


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
