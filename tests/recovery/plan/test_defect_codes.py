"""Every code with which a drill can fail has advice in the report, and a row in the runbook."""

import re
from pathlib import Path

from tiering.recovery.plan import report, shapes

PROJECT = Path(__file__).parents[3]


def test_every_code_has_an_action_and_is_in_the_runbook():
    source = "".join(file.read_text() for file in (PROJECT / "tiering").rglob("*.py"))
    defect_codes = set(re.findall(r'(?:\bDefect|add_defect)\(\s*"([a-z_]+)"', source))
    assert "log_gap" in defect_codes
    assert {*defect_codes, *shapes.CODES.values()} - report.ACTIONS.keys() == set()

    documented_codes = set(re.findall(r"`([a-z_]+)`", (PROJECT / "docs/runbooks/drill.md").read_text()))
    assert {*report.ACTIONS, "rto_missed", "rpo_missed", "not_recovered"} - documented_codes == set()
