"""Users' environments: any directory, any shell, their own packages beside ours, and files from any editor."""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from dotenv import dotenv_values

from tiering.embedded.errors import StackError
from tiering.embedded.state import StackState, env_line
from tiering.errors import PolicyError, SettingsError
from tiering.launch import PROJECT, command_of
from tiering.settings import load_settings, read_policies

FOLDERS = (
    "plain",
    "two words",
    "it's",
    "量化 交易",
    'a "quoted" one',
    "back\\slash",
    "two\\\\of them",
    "ends with\\",
    "$HOME",
    "`date`",
    "a;b & (c) #d",
    "~",
    "",
)


@pytest.mark.parametrize("value", FOLDERS)
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_shell_and_dotenv_read_the_same_value(value: str, shell: str, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text(env_line("FOLDER", value) + "\n", encoding="utf-8")
    script = 'set -a; . ./.env; printf %s "$FOLDER"'
    read = subprocess.run([shell, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert (read, dotenv_values(tmp_path / ".env")["FOLDER"]) == (value, value)


@pytest.mark.parametrize("value", ["it's $5", "${HOME}", "two\nlines"])
def test_unquotable_value_is_refused_without_being_shown(value: str) -> None:
    with pytest.raises(StackError, match="FOLDER") as caught:
        env_line("FOLDER", value)
    assert value not in str(caught.value)


def test_user_packages_named_flows_or_tasks_coexist_with_ours(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    for name in ("flows", "tasks", "deployments"):
        (theirs / name).mkdir(parents=True)
        (theirs / name / "__init__.py").write_text("raise RuntimeError('not ours')")
    (theirs / "flows" / "own.py").write_text("")
    (tmp_path / "secrets.py").write_text("raise RuntimeError('not the one of Python')")
    (tmp_path / "look.py").write_text(
        "import importlib, secrets\n"
        "names = 'flows.lifecycle', 'tasks.options', 'deployments.runtime.pause', 'flows.own'\n"
        "print(*(importlib.util.find_spec(name).origin for name in names), sep='\\n')\n"
    )
    variables = os.environ | {"PYTHONPATH": str(theirs)}
    done = subprocess.run(command_of("look"), cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    ours = [f"{PROJECT}/{name}.py" for name in ("flows/lifecycle", "tasks/options", "deployments/runtime/pause")]
    assert done.stdout.splitlines() == [*ours, str(theirs / "flows" / "own.py")]


@pytest.mark.slow
def test_two_projects_that_start_at_once_choose_two_ports(tmp_path: Path) -> None:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        port = found.getsockname()[1]
    # Nothing listens yet when the second chooses; the first is still running, like `make up` before its server is up.
    code = (
        "import sys; from pathlib import Path; from tiering.embedded.state import StackState\n"
        f"print(StackState(Path(sys.argv[1])).port('prefect-server', {port}), flush=True); sys.stdin.read()"
    )
    chosen = []
    first = subprocess.Popen([sys.executable, "-c", code, _made(tmp_path / "a")], stdin=-1, stdout=-1, text=True)
    try:
        assert first.stdout
        chosen.append(int(first.stdout.readline()))
        chosen.append(StackState(Path(_made(tmp_path / "b"))).port("prefect-server", port))
    finally:
        first.communicate()
    assert chosen[0] == port
    assert chosen[1] != port


def _made(directory: Path) -> str:
    directory.mkdir()
    return str(directory)


@pytest.mark.parametrize("encoding", ["gb18030", "utf-16"])
def test_a_settings_file_in_another_encoding_is_named_in_one_line(
    encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in (".env", "policies.yaml"):
        Path(name).write_bytes("# 设置\nTIERING_S3_REGION=cn\n".encode(encoding))
    with pytest.raises(SettingsError, match=r"\.env.*UTF-8"):
        load_settings()
    with pytest.raises(PolicyError, match=r"policies\.yaml.*UTF-8"):
        read_policies(Path("policies.yaml"))


def test_shipped_policies_are_the_default_only_beside_an_env_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TIERING_POLICIES", raising=False)
    for name in ("HOT_PG_URL", "WARM_PG_URL", "S3_ACCESS_KEY", "S3_SECRET_KEY"):
        monkeypatch.setenv(f"TIERING_{name}", "set")
    monkeypatch.setenv("TIERING_S3_URL", "http://127.0.0.1:1")
    # A user with a custom policy who runs from another directory must not lose data to the shipped ages.
    with pytest.raises(PolicyError, match="TIERING_POLICIES"):
        read_policies(load_settings().policies)
    Path(".env").touch()
    assert read_policies(load_settings().policies) == Path(PROJECT, "deployments/policies.yaml").read_text()
    Path("deployments").mkdir()
    Path("deployments/policies.yaml").write_text("mine")
    assert read_policies(load_settings().policies) == "mine"


def test_work_pool_command_survives_prefect_parsing() -> None:
    command = command_of("deployments.engine")
    assert shlex.split(shlex.join(command)) == command
