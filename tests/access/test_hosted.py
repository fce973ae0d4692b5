"""The client in processes that fork, and in exit handlers."""

import sys
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

from tests.support.setups.access_client import client_environment, installed
from tests.support.wait import run_program

FORKED = {"before", "first", "second", "during", "after"}
WRITTEN = {"fork_sync": FORKED, "fork_async": FORKED, "close_at_exit": {"last"}, "never_close": {"last"}}


@pytest.mark.slow
@pytest.mark.parametrize("program", WRITTEN)
def test_every_process_gets_its_own_answers_and_its_rows_arrive(program, fresh_settings, redis_url, tmp_path):
    with installed(fresh_settings, tmp_path / "journal", redis_url) as (_, settings):
        command = [sys.executable, "-m", "tests.access.hosted", program]
        outcome = run_program(command, Path(__file__).parents[2], client_environment(settings))
        assert outcome.returncode == 0, outcome.stderr
        assert "Traceback" not in outcome.stderr, outcome.stderr
        assert "Task was destroyed" not in outcome.stderr, outcome.stderr
        with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT user_id FROM hot.user_configurations")
            assert {user for (user,) in cursor} == WRITTEN[program]
