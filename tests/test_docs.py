"""The manual and the code say the same: settings, commands, and the files that CONTRIBUTING sends people to."""

import re
from pathlib import Path

from tests.cli import reference
from tiering.settings import RecoverySettings, ServerSettings, Settings

ROOT = Path(__file__).parents[1]
ELSEWHERE = {"TIERING_STACK_DIR", "TIERING_FORK_SERVER"}
"""Read by processes that have no settings yet when they start."""


def test_the_page_of_settings_has_each_with_its_default():
    rows = dict(
        re.findall(r"^\| `(TIERING_\w+)` \| (.+?) \|", (ROOT / "docs/reference/settings.md").read_text(), re.MULTILINE)
    )
    every = Settings.model_fields | ServerSettings.model_fields
    fields = {f"TIERING_{name.upper()}": field for name, field in every.items() if not field.validation_alias}
    assert rows.keys() == fields.keys() | ELSEWHERE
    assert {f"TIERING_{name.upper()}" for name in RecoverySettings.model_fields} <= rows.keys()
    required = {name for name, field in fields.items() if field.is_required()}
    assert {name for name, default in rows.items() if default == "required"} == required
    defaults = {name: str(field.default) for name, field in fields.items() if field.default and name not in required}
    assert {name: rows[name].strip("`") for name in defaults} == defaults


def test_command_reference_is_up_to_date():
    assert reference.PAGE.read_text(encoding="utf-8") == reference.render(), "run `make docs`"


def test_where_contributing_sends_people_there_is_something():
    text = (ROOT / "CONTRIBUTING.md").read_text()
    rows = text[text.index("## Where do I change") : text.index("## Words")]
    paths, room = [], ""
    for path in re.findall(r"→ `([^`]+)`", rows):
        place = path.replace("…", room)
        room = place.rpartition("/")[0]
        paths.append(place)
    assert len(paths) >= 30
    assert not [path for path in paths if not (ROOT / path).exists()]
