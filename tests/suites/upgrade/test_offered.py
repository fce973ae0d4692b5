"""The public interface of every release is still offered. offered-COMMIT.yaml holds each release's record."""

from __future__ import annotations

from typing import Any

import pytest

from tests.suites.upgrade.compare import gone
from tests.suites.upgrade.releases import PROJECT, RELEASES, offered_by, read_record

MEMORY_DEFAULT = "--memory / default: is 'auto', was '512MB'"
"""The one changed default. It gives a query at least as much as before wherever the process may use 1 GB."""


@pytest.fixture(scope="module")
def offered() -> dict[str, Any]:
    return offered_by(PROJECT)


@pytest.mark.parametrize("release", RELEASES)
def test_no_public_name_was_removed_or_changed(offered: dict[str, Any], release: str) -> None:
    problems = [problem for problem in gone(read_record("offered", release), offered) if MEMORY_DEFAULT not in problem]
    assert not problems, "\n".join(problems)
