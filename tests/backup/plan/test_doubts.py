"""Which backups a failed test restore puts in doubt, what retention keeps of them, and which object is named."""

from dataclasses import replace

import pytest

from tests.backup.plan.entries import entry
from tests.backup.plan.test_keeping_conditions import HOUR, expired, wal
from tiering.backup.plan.doubts import find_suspects
from tiering.backup.plan.restore_errors import parse_failures


@pytest.mark.parametrize(
    ("history", "suspects"),
    [("??", {}), ("?+?", {}), ("?-?", {0: 1, 2: 1}), ("?+?-", {2: 3}), ("?-?+?", {0: 1})],
)
def test_an_untested_backup_follows_the_next_test_restore_or_else_the_last(history, suspects):
    outcomes = {str(number): {"+": True, "-": False, "?": None}[mark] for number, mark in enumerate(history)}
    assert find_suspects(outcomes) == {str(number): str(failed) for number, failed in suspects.items()}


def test_the_window_keeps_a_good_base_and_its_wal_beside_the_base_in_doubt():
    good = entry("good", 100, 110, hours=-5)
    newer = entry("newer", 300, 310, hours=-3)
    logs = [wal(90, 200), wal(200, 1000)]
    assert expired([good, newer], logs, HOUR) == {"good", "90-200"}
    assert expired([good, replace(newer, has_failed_test_restore=True)], logs, HOUR) == set()


@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("ALTER TABLE public.t\n    ADD CONSTRAINT k UNIQUE (a);", "ALTER TABLE public.t ADD CONSTRAINT k UNIQUE"),
        ("CREATE USER MAPPING FOR a SERVER s OPTIONS (\n password 'secret');", "CREATE USER MAPPING FOR a SERVER s"),
        ('COPY public."a (b)" (id) FROM stdin;', 'COPY public."a (b)"'),
        ("INSERT INTO public.t VALUES\n ('secret');", "INSERT INTO public.t"),
        ("CREATE VIEW public.v AS\n SELECT 12345;", "CREATE VIEW public.v"),
    ],
)  # fmt: skip
def test_a_failed_statement_is_named_without_its_values(statement, named):
    [failure] = parse_failures(f"ERROR:  23505: no\nDETAIL:  Key (a)=(secret)\nSTATEMENT:  {statement}\n")
    assert str(failure) == f"{named} failed: no"
