"""Run the steps of docs/reference/servers.md#installing-the-package with the installed package: `make installed`.

A wheel is built and installed into a new environment; the page's commands then run in an empty directory beside a
foreign package `flows`. That installation, and one from the Git URL of the last commit, then run the tutorial.
`make test` does not collect this file, because it starts a whole platform.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.cli.new_project import AT, Project
from tests.suites.handbook.first_table import remove_tiering, tier_the_first_table
from tests.suites.handbook.shop import open_shop

PROJECT = Path(__file__).parents[3]
PAGE = PROJECT / "docs/reference/servers.md"
PYTHON = shlex.quote(sys.executable)
UV_INSTALL = f"{PYTHON} -m uv pip install -q --python env/bin/python"
"""From its cache, uv installs in seconds what takes pip minutes."""


def steps() -> list[str]:
    """Read the page's commands, without their comments."""
    section = PAGE.read_text(encoding="utf-8").partition("\n## Installing the package\n")[2]
    block = section.split("```sh\n")[1].split("```")[0]
    return [re.sub(r"\s{3,}#.*", "", line) for line in block.splitlines()]


@contextmanager
def open_directory() -> Iterator[Path]:
    """Create a temporary directory for a stack. PostgreSQL's user cannot enter pytest's own."""
    directory = Path(tempfile.mkdtemp(prefix="tiering user's "))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory with only a user's package."""
    with open_directory() as directory:
        (directory / "flows").mkdir()
        (directory / "flows" / "__init__.py").write_text("raise RuntimeError('the package flows of the user')")
        yield directory


def run(command: str, place: Path) -> str:
    """Run a shell command in the virtual environment that the first command created."""
    print(f"$ {command}", flush=True)
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("TIERING_", "PREFECT_"))}
    variables |= {name: value for name, value in os.environ.items() if name.startswith("TIERING_SERVERS_")}
    variables |= {"UV_CONSTRAINT": str(PROJECT / "constraints.txt"), "PYTHONPATH": ""}
    line = f"[ ! -e env/bin/activate ] || . env/bin/activate; {command}"
    done = subprocess.run(["bash", "-c", line], cwd=place, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def install(command: str, place: Path) -> Path:
    """Create the page's environment in a directory, and run a `pip install` command."""
    run(steps()[0].replace("python3.14", PYTHON, 1), place)
    run(command.replace("pip install", UV_INSTALL), place)
    return place / "env"


def build_wheel(place: Path) -> Path:
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", place, PROJECT], check=True, cwd=place
    )
    (wheel,) = place.glob("tiering-*.whl")
    return wheel


@pytest.fixture(scope="module")
def from_wheel(place: Path) -> Path:
    return install(re.sub(r"file:///\S+\.whl", build_wheel(place).as_uri(), steps()[1]), place)


@pytest.fixture
def from_git_url(tmp_path: Path) -> Iterator[Path]:
    (command,) = re.findall(r"pip install '[^']*git\+file:[^']*'", PAGE.read_text(encoding="utf-8"))
    yield install(command.replace("/path/to/checkout", PROJECT.as_uri().removeprefix("file://")), tmp_path)
    shutil.rmtree(tmp_path)


@pytest.mark.usefixtures("from_wheel")
def test_the_first_steps_of_the_page(place: Path) -> None:
    others = steps()[2:]
    installed = {path for path in (place / "env").rglob("*") if "__pycache__" not in path.parts}
    try:
        told = {command.split()[1]: run(command, place) for command in others}
    finally:
        run("tiering down", place)
    assert "S00000" in told["query"]
    assert "Completed" in told["deployment"]
    assert "files, 0 damaged" in told["servers"]
    pages = {file.relative_to(PROJECT / "docs").with_suffix("").as_posix() for file in PROJECT.glob("docs/**/*.md")}
    assert {item["page"] for item in json.loads(run("tiering docs --json", place))["pages"]} == pages
    assert "`tiering docs runbooks/undo`" in " ".join(run("tiering undo --help", place).split())
    assert {".env", ".stack"} <= {path.name for path in place.iterdir()}
    new = {path for path in (place / "env").rglob("*") if "__pycache__" not in path.parts} - installed
    assert not new, f"written into the installation: {new}"


def test_two_commands_need_no_extra_and_leave_no_process(fresh_settings, tmp_path: Path) -> None:
    environment = install(f"pip install {build_wheel(tmp_path)}", tmp_path)
    directory = tmp_path / "project"
    directory.mkdir()
    project = Project(fresh_settings, directory)
    marker = {"PATH": f"{environment / 'bin'}:/usr/bin:/bin", "STARTED_BY_TEST": str(tmp_path)}

    def tiering(*words: str, **variables: str) -> str:
        done = subprocess.run(
            ["tiering", *words], cwd=directory, env=marker | variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    tiering("init", "public.orders", "--older-than", "90d", TIERING_HOT_PG_URL=project.url)
    tiering("run", "--yes", "--at", AT, TIERING_HOT_PG_URL=project.url)
    assert project.hot_ids() == [100]
    statement = "SELECT o.id, i.id, product FROM orders o JOIN items i ON order_id = o.id ORDER BY 2"
    rows = json.loads(tiering("query", statement, "--json", "--limit", "1000"))["rows"]
    assert list(map(tuple, rows)) == project.sql(f"SET search_path = plain; {statement}")
    environments = [process.info["environ"] or {} for process in psutil.process_iter(["environ"])]
    assert not any(variables.get("STARTED_BY_TEST") == str(tmp_path) for variables in environments)


@pytest.mark.parametrize("source", ["from_wheel", "from_git_url"])
def test_the_tutorial(source: str, request: pytest.FixtureRequest) -> None:
    environment = request.getfixturevalue(source)
    with open_shop(installed=environment) as shop:
        located = shop.shell.run("command -v tiering; python -c 'import tiering; print(tiering.__file__)'")
        assert located.out.count(str(environment)) == 2
        tier_the_first_table(shop)
        remove_tiering(shop)
        assert shop.sql("SELECT count(*) FROM orders") == [(2904,)]
