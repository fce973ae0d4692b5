"""Every guard has a test that noticed its removal, or a reason why it needs none."""

import pytest

from tests.suites.guards.__main__ import ROOT, SETTLED_STATES, read_entries
from tests.suites.guards.find import find_guards


@pytest.fixture(scope="module")
def entries():
    return read_entries(find_guards(ROOT))


def test_every_guard_is_noticed_or_excused(entries):
    open_guards = [entry.name for entry in entries if entry.state not in SETTLED_STATES or not entry.evidence]
    assert open_guards == [], "test each, and run `make guards T=THAT_TEST ONLY=reached`"


def test_the_tests_that_noticed_still_exist(entries):
    for entry in entries:
        if entry.state == "noticed":
            file, *_, function = entry.evidence[0].partition("[")[0].split("::")
            assert f"def {function}(" in (ROOT / file).read_text(), entry.name
