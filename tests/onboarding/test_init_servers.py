"""Which servers `tiering init` needs, and how it gets a URL that is not set."""

import os
import pty
import socket
import subprocess
import sys
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
from dotenv import dotenv_values

from tests.support.setups.installation import NOW, Installation

pytestmark = pytest.mark.slow

OLDER = ("--older-than", "90d")


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    site.sql("CREATE TABLE orders (id int PRIMARY KEY, at date); INSERT INTO orders VALUES (1, '2024-01-01')")
    return site


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def silent_server():
    """A port that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


def run_on_terminal(directory, answers, **variables):
    """Run `tiering init`, and type each answer once its prompt has appeared. Return the exit code and the screen."""
    ours, theirs = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("TIERING_", "DATABASE_"))}
    command = [sys.executable, "-m", "tiering.cli", "init", "orders", *OLDER]
    streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
    screen = ""
    with subprocess.Popen(
        command, cwd=directory, env=environment | variables, start_new_session=True, **streams
    ) as ran:
        os.close(theirs)
        with suppress(OSError):  # Linux reports a closed terminal this way
            while part := os.read(ours, 65536):
                screen += part.decode(errors="replace")
                for prompt in [prompt for prompt in answers if prompt in screen]:
                    os.write(ours, f"{answers.pop(prompt)}\n".encode())
    os.close(ours)
    return ran.returncode, screen


def test_a_table_needs_no_mongodb(site, silent_server):
    mongo_url = f"mongodb://127.0.0.1:{silent_server.getsockname()[1]}/shop?serverSelectionTimeoutMS=100"
    with (site.directory / ".env").open("a") as file:
        file.write(f"TIERING_HOT_MONGO_URL={mongo_url}\n")
    site.ok("init", "orders", *OLDER)
    with pytest.raises(BlockingIOError):
        silent_server.accept()
    silent_server.close()
    assert site.tiering("init", "clicks", *OLDER, "--force").code == 1


def test_a_collection_needs_no_postgresql(site, silent_server):
    with site.mongo() as database:
        database.clicks.insert_one({"at": NOW})
    with (site.directory / ".env").open("a") as file:
        file.write(f"TIERING_HOT_PG_URL=postgresql://127.0.0.1:{silent_server.getsockname()[1]}/shop\n")
    silent_server.close()
    site.ok("init", "clicks", *OLDER)
    assert site.tiering("init", *OLDER, "--force").code == 1


def test_the_url_of_the_application_is_offered_and_saved(site, project):
    url = site.setting("hot_pg_url")
    framework_url = (
        url.replace("postgresql://", "postgresql+psycopg2://") + ("&" if "?" in url else "?") + "schema=public"
    )
    own_lines = f"# of the application\nDATABASE_URL='{framework_url}'\n"
    (project / ".env").write_text(own_lines)
    (project / ".env").chmod(0o644)
    refused = Installation(project).tiering("init", "orders", *OLDER)
    assert (refused.code, "DATABASE_URL" in refused.err, (project / ".env").read_text()) == (2, True, own_lines)

    code, screen = run_on_terminal(project, {"[Y/n]": ""})
    assert (code, "chmod 600" in screen, (project / ".env").read_text()) == (2, True, own_lines)
    (project / ".env").chmod(0o600)

    code, screen = run_on_terminal(project, {"[Y/n]": ""})

    assert code == 0, screen
    assert urlsplit(url).password not in screen
    assert (project / ".env").read_text().startswith(own_lines)
    assert dotenv_values(project / ".env")["TIERING_HOT_PG_URL"] == url
    assert (project / "policies.yaml").exists()


def test_a_typed_url_is_hidden_and_saved_only_if_it_connects(site, project):
    url = site.setting("hot_pg_url")
    password = urlsplit(url).password
    for wrong_password in ("mistyped", "mis@typed", "mis/typed"):
        code, screen = run_on_terminal(project, {"(hidden)": url.replace(password, wrong_password)})
        assert (bool(code), "typed" in screen, list(project.iterdir())) == (True, False, []), screen

    code, screen = run_on_terminal(project, {"[Y/n]": "n", "(hidden)": url}, DATABASE_URL="postgres://127.0.0.1/other")

    assert code == 0, screen
    assert password not in screen
    assert dotenv_values(project / ".env") == {"TIERING_HOT_PG_URL": url}
    assert (project / ".env").stat().st_mode & 0o777 == 0o600
