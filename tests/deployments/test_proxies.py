"""A proxy in the environment gets none of the traffic to our own servers, and still that to others."""

import re
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests.suites.faults.power_cuts import TO_COLD, TO_WARM, CrashableInstallation
from tests.support.commands import environment
from tests.support.servers.http_proxy import Answer, http_proxy
from tests.support.wait import run_program

pytestmark = pytest.mark.slow

CLIENTS = """
import sys
from tiering.config.prefect_api import URL, PrefectServer
from tiering.context import open_current_stores

for url in sys.argv[1:]:
    PrefectServer({URL: url}).request("GET", "/health")
with open_current_stores() as stores:
    stores.objects.require_bucket()
    assert stores.objects.digest("probe")
"""
REMOTE = "http://prefect.invalid/api"
FORMS = {
    "lower case": {"http_proxy": "http://{}", "https_proxy": "http://{}"},
    "upper case": {"HTTP_PROXY": "http://user:secret@{}/", "NO_PROXY": "eastmoney.com"},
    "SOCKS": {"all_proxy": "socks5://{}", "HTTP_PROXY": "socks5h://{}"},
    "GNOME": {"ALL_PROXY": "socks://{}/", "http_proxy": "http://{}/", "no_proxy": "127.0.0.0/8, [::1],fc00::/7"},
}


@pytest.fixture
def proxy():
    """The address of a proxy that forwards nothing, and the URLs that it was asked for."""
    urls = []
    with http_proxy("", lambda request: urls.append(request.path) or Answer(200)) as url:
        yield url.removeprefix("http://"), urls


def with_proxy(variables, form, address):
    others = {name: value for name, value in variables.items() if not re.search("_proxy$", name, re.IGNORECASE)}
    return others | {name: value.format(address) for name, value in form.items()}


@pytest.mark.parametrize("form", FORMS)
def test_only_a_remote_server_is_reached_through_the_proxy(form, proxy, stack, module_settings, tmp_path):
    address, urls = proxy
    stack.s3.client().put_object(Bucket=module_settings.lake_bucket, Key="probe", Body=b"x")
    remote = [] if form == "SOCKS" else [REMOTE]
    with http_proxy("", lambda _: Answer(200)) as local:
        variables = with_proxy(environment(module_settings), FORMS[form], address)
        done = run_program([sys.executable, "-c", CLIENTS, local, *remote], tmp_path, variables)
    assert done.returncode == 0, done.stderr
    assert urls == [f"{url}/health" for url in remote]


def test_up_a_users_deployment_run_and_a_cold_query(proxy):
    address, urls = proxy
    with tempfile.TemporaryDirectory(prefix="tiering-proxy-") as directory:
        site = CrashableInstallation(Path(directory))
        site.environment = with_proxy(site.environment, FORMS["lower case"] | FORMS["SOCKS"], address)
        with closing(site.api):
            try:
                assert "does not answer" not in site.run("up").stderr
                site.install()
                site.add_old_days(1)
                for name in (TO_WARM, TO_COLD):
                    command = [Path(sys.executable).with_name("prefect"), "deployment", "run", name]
                    done = run_program(command, site.directory, site.environment)
                    assert done.returncode == 0, done.stdout + done.stderr
                    site.complete(re.search(r"UUID: (\S+)", done.stdout)[1])
                assert "2550" in site.run("query", "SELECT sum(value)::int FROM readings", "--json").stdout
            finally:
                site.run("down")
    assert urls == []
