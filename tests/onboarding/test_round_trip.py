"""An existing database goes to the lake and back: under a writer, and as the tutorial says."""

import re
import shutil
import tempfile
from pathlib import Path

import pytest
import yaml

from tests.onboarding.round_trip import round_trip
from tests.runbooks.pages import Shell, commands, sections
from tests.support.seeds import choose_seed
from tests.support.setups.installation import Installation

TUTORIAL = "../getting-started/existing-table"
pytestmark = pytest.mark.slow


def test_the_tables_equal_their_twins_and_the_writer_sees_no_error(fresh_settings, tmp_path):
    waits = round_trip(Installation.configured(fresh_settings, tmp_path), 0.09, choose_seed())
    assert {"run", "untier"} <= waits.keys()


def test_the_tutorial_prints_what_it_says(fresh_settings):
    directory = Path(tempfile.mkdtemp(prefix="tiering-tutorial-"))
    shell, texts = Shell(directory, prepared=False), sections(TUTORIAL)
    first, *steps = (heading for heading in texts if commands(TUTORIAL, heading))
    url = {"postgresql://owner:password@localhost:5432/shop": fresh_settings.hot_pg_url.get_secret_value()}
    try:
        shell.follow(TUTORIAL, first, fill=url)
        ran = [
            pair for step in steps for pair in zip(commands(TUTORIAL, step), shell.follow(TUTORIAL, step), strict=True)
        ]
        drafted = yaml.safe_load((directory / "policies.yaml").read_text())
    finally:
        shell.run("tiering stack down", None)
        shutil.rmtree(directory, ignore_errors=True)
    counts = [(found[1], result.out) for command, result in ran if (found := re.search(r"# (\d+)$", command.text))]
    assert [count in printed.replace(",", "") for count, printed in counts] == [True] * 3
    del drafted["prices"]
    assert drafted == yaml.safe_load(re.search(r"(?s)```yaml(.*?)```", texts[steps[0]])[1])
