"""With a multi-host URL, moves, the lake's catalog and the access client find the host that is up."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.setups.access_client import client, run
from tests.support.setups.table_dataset import days_ago, open_world
from tiering.model import Transition
from tiering.settings import Settings

pytestmark = pytest.mark.slow


@pytest.fixture
def settings(fresh_settings: Settings) -> Settings:
    """The URL lists an unreachable host before the real server."""
    urls = {
        name: SecretStr(
            re.sub(r"@(127\.0\.0\.1:\d+)", r"@127.0.0.1:1,\1", getattr(fresh_settings, name).get_secret_value())
        )
        for name in ("hot_pg_url", "warm_pg_url")
    }
    return fresh_settings.model_copy(update=urls)


def test_rows_move_and_are_read(settings: Settings, tmp_path: Path) -> None:
    with open_world(settings) as world:
        world.insert_day(days_ago(800))
        world.insert_day(days_ago(0))
        before = world.rows()
        for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
            world.run(transition)
        assert world.rows() == before

        async def read() -> int:
            async with client(settings.model_copy(update={"journal_dir": tmp_path})) as access:
                return len(await access.read("market_bars", days_ago(0), days_ago(0) + timedelta(days=1)))

        assert run(read()) == 60
