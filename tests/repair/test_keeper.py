"""The keeper's answer to the repair that has started it. test_schemas.py runs real keepers."""

import json

from tests.support.difficult import TEXTS, covers
from tiering.repair.keeper import _answer


@covers("tiering/repair/keeper.py:_answer")
def test_any_error_is_one_line(capsys):
    _answer(list(TEXTS.values()))
    (line,) = capsys.readouterr().out.splitlines()
    assert json.loads(line) == list(TEXTS.values())
