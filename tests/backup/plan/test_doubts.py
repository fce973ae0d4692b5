"""Which backups a failed test restore puts in doubt, and which object is named."""

import pytest

from tiering.backup.plan.doubts import find_suspects
from tiering.backup.plan.restore_errors import parse_failures


@pytest.mark.parametrize(
    ("history", "suspects"),
    [("??", {}), ("?+?", {}), ("?-?", {0: 1, 2: 1}), ("?+?-", {2: 3}), ("?-?+?", {0: 1})],
)
def test_an_untested_backup_is_suspect_if_the_next_or_else_the_last_test_restore_failed(history, suspects):
    outcomes = {str(number): {"+": True, "-": False, "?": None}[mark] for number, mark in enumerate(history)}
    assert find_suspects(outcomes) == {str(number): str(failed) for number, failed in suspects.items()}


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
