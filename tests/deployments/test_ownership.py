"""What counts as ours on a shared Prefect server, and which server is meant. No Prefect server is started."""

from __future__ import annotations

import json
import os
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from deployments.external import find_external, remove_embedded_variables
from deployments.ownership import InstallationIdentity, choose_pool, is_our_unmarked_deployment
from deployments.runtime import bringup
from tiering import errors
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import Stack, find_given_services
from tiering.embedded.ports import choose_port
from tiering.monitor.orchestration import examine_prefect
from tiering.settings import load_prefect_server, load_settings

THEIRS = "https://prefect.example/api"


@pytest.fixture(autouse=True)
def bare(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("PREFECT_", "TIERING_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture
def written(tmp_path):
    """The variables that an `up` with an embedded server has written to `.env`."""
    stack = Stack(tmp_path / ".stack", ())
    stack.state.port(bringup.SERVER)
    stack.write_env(tmp_path / ".env", variables := bringup.client_environment(stack))
    return variables


def external(tmp_path):
    found = find_external(tmp_path / ".stack", tmp_path / ".env")
    return found and dict(found.variables)


def test_a_url_written_by_an_earlier_up_is_not_taken_for_the_users_prefect_server(tmp_path, written, monkeypatch):
    assert external(tmp_path) is None
    for name, value in written.items():
        monkeypatch.setenv(name, value)
    assert external(tmp_path) is None, "exported"
    (tmp_path / ".stack" / "stack.json").unlink()
    assert external(tmp_path) is None, "the stack was deleted"


@pytest.mark.parametrize("is_exported", [False, True])
def test_the_users_server_gets_neither_our_login_nor_our_ca_bundle(tmp_path, written, monkeypatch, is_exported):
    for name, value in written.items() if is_exported else ():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PREFECT_API_URL", THEIRS)
    assert external(tmp_path) == {"PREFECT_API_URL": THEIRS}


def test_the_users_lines_stay_in_the_env_file(tmp_path, written):
    file = tmp_path / ".env"
    text = file.read_text().replace(written["PREFECT_API_URL"], THEIRS)
    file.write_text(text.replace(written["PREFECT_API_AUTH_STRING"], "me:mine"))
    assert external(tmp_path) == {"PREFECT_API_URL": THEIRS, "PREFECT_API_AUTH_STRING": "me:mine"}
    remove_embedded_variables(file, tmp_path / ".stack")
    left = [line for line in file.read_text().splitlines() if line.startswith(("PREFECT_API", "PREFECT_CLIENT"))]
    assert left == [f"PREFECT_API_URL={THEIRS}", "PREFECT_API_AUTH_STRING=me:mine"]


def test_the_users_server_may_have_the_port_of_our_stopped_one(tmp_path, written, monkeypatch):
    monkeypatch.setenv("PREFECT_API_URL", written["PREFECT_API_URL"])
    assert external(tmp_path) == {"PREFECT_API_URL": written["PREFECT_API_URL"]}


def test_deploy_reads_the_active_profile_and_up_does_not(tmp_path):
    (tmp_path / ".prefect").mkdir()
    profile = f'active = "work"\n[profiles.work]\nPREFECT_API_URL = "{THEIRS}"\nPREFECT_API_KEY = "key"\n'
    (tmp_path / ".prefect" / "profiles.toml").write_text(profile)
    assert load_prefect_server().variables == {"PREFECT_API_URL": THEIRS, "PREFECT_API_KEY": "key"}
    assert external(tmp_path) is None


def test_a_store_whose_url_is_in_a_block_is_the_users(tmp_path):
    lines = "TIERING_HOT_PG_URL='{{ prefect.blocks.secret.hot }}'\nTIERING_REDIS_URL=redis://:x@127.0.0.1:20001/0\n"
    (tmp_path / ".env").write_text(lines)
    assert find_given_services(tmp_path / ".stack", tmp_path / ".env") == {"postgres"}


def test_name_entrypoint_and_tag_do_not_make_a_deployment_ours():
    found = {"entrypoint": "flows.backup.backup", "tags": ["tiering"], "work_pool_name": "local", "job_variables": {}}
    wanted = {"entrypoint": "flows.backup.backup"}
    assert not is_our_unmarked_deployment(found, wanted, True, ())
    released = found | {"job_variables": {"env": {"PREFECT_LOGGING_EXTRA_LOGGERS": "tiering"}}}
    assert is_our_unmarked_deployment(released, wanted, True, ())
    assert not is_our_unmarked_deployment(released, None, False, ["local"]), "a user's own deployment of our flow"
    assert choose_pool([{"name": "local", "type": "process", "base_job_template": {}}], [found]) == "tiering"
    assert choose_pool([{"name": "local", "type": "process"}], [], if_unused=True) == "local"
    assert choose_pool([{"name": "local", "type": "process"}], [found], if_unused=True) == "tiering"
    assert not InstallationIdentity("/app", "s3.a/lake").may_equal(InstallationIdentity("/app", "s3.b/lake"))


def test_doctor_is_silent_without_a_server_and_names_one_that_is_away(monkeypatch):
    assert list(examine_prefect()) == []
    monkeypatch.setenv("PREFECT_API_URL", f"http://me:hidden@127.0.0.1:{choose_port(set())}/api")
    (remark,) = examine_prefect()
    assert (remark.verdict, remark.remedy) == ("problem", "Start the server, or correct PREFECT_API_URL.")
    assert "hidden" not in remark.text


@contextmanager
def answering(version):
    """Serve the version endpoint of another Prefect release."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/api/admin/version" else 404)
            self.end_headers()
            self.wfile.write(json.dumps(version).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with closing(PrefectServer({"PREFECT_API_URL": f"http://127.0.0.1:{server.server_port}/api"})) as client:
            yield client
        server.shutdown()


@pytest.mark.parametrize("version", ["2.20.16", "3.0.11", "4.0.0rc1"])
def test_another_major_or_an_old_version_is_refused(version):
    with answering(version) as server, pytest.raises(errors.Unsupported, match=f"has version {version}"):
        server.check()


def test_a_later_minor_version_is_accepted():
    with answering("3.10.0") as server:
        assert server.check() == "3.10.0"


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("TIERING_HOT_PG_URL", "{{ prefect.blocks.secret.hot }}", "Set PREFECT_API_URL"),
        ("TIERING_HOT_PG_URL", "postgresql://me:{{ prefect.blocks.secret.hot }}@db/app", "as the whole value"),
        ("TIERING_S3_URL", "{{ prefect.blocks.secret.lake }}", "of a secret setting"),
    ],
)
def test_a_reference_that_cannot_be_resolved_names_its_variable(monkeypatch, name, value, message):
    monkeypatch.setenv(name, value)
    with pytest.raises(errors.SettingsError, match=f"{name}: .*{message}"):
        load_settings()
