"""Waiting with a deadline, and replacing a file atomically."""

from __future__ import annotations

import pytest

from tiering.process.files import replace_file
from tiering.process.waiting import wait_while


@pytest.mark.parametrize(("seconds", "extends", "result"), [(3600, False, ""), (0, False, "a"), (0, True, "b")])
def test_a_wait_returns_what_is_still_pending(seconds, extends, result):
    reasons = iter(["a", "b", "b", ""])
    assert wait_while(lambda: next(reasons), seconds, 0, extends_on_change=extends) == result


def test_a_failed_replacement_leaves_only_the_old_file(tmp_path):
    path = tmp_path / "state"
    path.write_text("old")
    with pytest.raises(TypeError), replace_file(path) as file:
        file.writelines([b"half", None])
    assert [file.read_text() for file in tmp_path.iterdir()] == ["old"]


def test_a_replacement_is_private_and_does_not_follow_a_leftover_link(tmp_path):
    path = tmp_path / "state"
    (tmp_path / "state.new").symlink_to(tmp_path / "other")
    with replace_file(path) as file:
        file.write(b"new")
    assert list(tmp_path.iterdir()) == [path]
    assert path.read_text() == "new"
    assert path.stat().st_mode & 0o777 == 0o600
