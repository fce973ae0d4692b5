"""What a client needs in order to open, and that its first calls do not spend their budgets on imports."""

import json
import os
import sys

import pytest

from tests.access import first_calls
from tests.support.setups.installation import Installation
from tests.support.wait import run_program

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    site = Installation.on(module_settings, tmp_path_factory.mktemp("site"))
    for at in (first_calls.COLD, first_calls.HOT):
        site.add_bars(at, 2)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    return site


def outcomes_in(directory):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    done = run_program([sys.executable, "-P", first_calls.__file__], directory, variables)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_no_read_imports_a_large_package(site):
    assert outcomes_in(site.directory) == {"hot": [2], "pandas": [2], "cold": [4]}


def test_only_cold_reads_need_the_object_store(site, tmp_path):
    lines = (site.directory / ".env").read_text().splitlines()
    (tmp_path / ".env").write_text("\n".join(line for line in lines if not line.startswith("TIERING_S3_")))
    assert outcomes_in(tmp_path) == {"hot": [2], "pandas": [2], "cold": ["TIERING_S3_URL"]}
