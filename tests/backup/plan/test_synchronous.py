"""Only the archiver's own name in synchronous_standby_names is consent."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.backup.plan.synchronous import is_named_standby, may_report_flush

NAMES = st.text('ab1 ,"()-', min_size=1, max_size=4)


@pytest.mark.parametrize("setting", ["", "tiering", "TIERING", '"Tiering"', "ANY 2 (a,tiering)", "1(*, tiering)"])
def test_a_flush_is_reported_without_standbys_or_by_name(setting):
    assert may_report_flush(setting, "tiering")


@pytest.mark.parametrize("setting", ["*", '"*"', "FIRST 1 (*)", "west", '"tiering-2"', '"a, tiering"', "tiering2"])
def test_the_archiver_reports_no_flush_where_it_could_count_as_a_synchronous_standby(setting):
    assert not may_report_flush(setting, "tiering")


@given(st.lists(NAMES, min_size=1, max_size=3), NAMES, st.sampled_from(["{}", "1 ({})", "any 1({})"]))
def test_quoted_names_are_read_whole(names, name, form):
    setting = form.format(", ".join('"' + listed.replace('"', '""') + '"' for listed in names))
    assert is_named_standby(setting, names[-1])
    assert is_named_standby(setting, name) == (name in names)
