"""Follow docs/getting-started/existing-table.md, and compare what it says with what its commands print."""

import re
from pathlib import Path

import yaml

from tests.runbooks.pages import commands, sections

TUTORIAL = "../getting-started/existing-table"


def follow_tutorial(shell, settings):
    """Run it in a shell whose directory is empty, on the hot database of `settings`."""
    directory = Path(shell.variables["PWD"])
    texts = sections(TUTORIAL)
    first, *steps = (heading for heading in texts if commands(TUTORIAL, heading))
    url = {"postgresql://owner:password@localhost:5432/shop": settings.hot_pg_url.get_secret_value()}
    try:
        shell.follow(TUTORIAL, first, fill=url)
        ran = [
            pair for step in steps for pair in zip(commands(TUTORIAL, step), shell.follow(TUTORIAL, step), strict=True)
        ]
        drafted = yaml.safe_load((directory / "policies.yaml").read_text())
    finally:
        shell.run("tiering stack down", None)
    counts = [(found[1], result.out) for command, result in ran if (found := re.search(r"# (\d+)$", command.text))]
    assert [count in printed.replace(",", "") for count, printed in counts] == [True] * 3
    del drafted["prices"]
    assert drafted == yaml.safe_load(re.search(r"(?s)```yaml(.*?)```", texts[steps[0]])[1])
