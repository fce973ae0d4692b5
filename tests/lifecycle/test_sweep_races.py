"""What happens between the sweep's choice and its deletion is noticed, and the data stays."""

from datetime import timedelta

import pytest

from tests.lifecycle.few_datasets import prepared_bars
from tests.support.setups.document_dataset import open_news
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.file_dataset import POLICIES, InstalledFiles
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents.locations import warm_collection
from tiering.lifecycle.documents.trash import trash_location
from tiering.lifecycle.install import install_schemas
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import trash
from tiering.lifecycle.sweep.run import SweepRun
from tiering.model import Transition, Unit
from tiering.model.document_location import Side
from tiering.policy.parser import parse_policies
from tiering.stores.opening import open_stores
from tiering.stores.postgres.partitions import relation_exists

UNIT = Unit("news", days_ago(3), days_ago(2))


def destroy_all_trash(world):
    """Go on as a sweep does that has found all the trash due."""
    items = world.stores.ledger.trash(world.dataset.name)
    assert items
    for job in trash.destruction_jobs(SweepRun(world.stores, NOW, NOW, "test", False), world.dataset, items):
        job()


def hold_one_hour(world, unit_begin):
    begin = unit_begin + timedelta(hours=5)
    world.stores.ledger.place_hold(world.dataset.name, begin, "a case", "counsel", end=begin + timedelta(hours=1))


def trash_warm_range(news):
    """Record the unit's range of the warm collection as trash, as an undo does."""
    location = trash_location(warm_collection(news.stores, news.dataset), Side.WARM, UNIT)
    with news.stores.warm.transaction("record", "trash") as connection:
        news.stores.ledger.put_trash(connection, UNIT, "documents", location, 1, NOW, None)


@pytest.fixture
def news(fresh_settings):
    with open_news(fresh_settings) as opened:
        yield opened


def test_a_new_hold_keeps_a_table(request):
    with prepared_bars(request) as bars:
        for days in (30, 0):
            bars.insert_day(days_ago(days))
        bars.run(Transition.HOT_TO_WARM)
        bars.run(Transition.COMPRESS)
        (item,) = bars.stores.ledger.trash()
        hold_one_hour(bars, item.begin)

        destroy_all_trash(bars)

        with bars.stores.warm.transaction("find", item.location) as connection:
            assert relation_exists(connection, item.location)


def test_a_new_hold_keeps_files(fresh_settings):
    with open_stores(without_mongo(fresh_settings), parse_policies(POLICIES, "test")) as stores:
        install_schemas(stores)
        files = InstalledFiles(stores, lifecycle.require_dataset(stores, "charts"), NOW)
        files.write("a")
        (stat,) = stores.files.list("charts/")
        for days in (35, 5 * 366):
            files.run(stat.modified_at + timedelta(days=days))
        hold_one_hour(files, stores.ledger.trash()[0].begin)

        destroy_all_trash(files)

        assert list(files.classes()) == ["a"]


def test_a_new_hold_keeps_a_range_of_warm_documents(news):
    news.warm.insert_many(news.news(UNIT.begin, 9))
    trash_warm_range(news)
    hold_one_hour(news, UNIT.begin)

    destroy_all_trash(news)

    assert news.left(news.warm) == 9


@pytest.mark.parametrize("last_step", [MoveStep.COPY, MoveStep.COMMIT])
def test_a_range_that_a_move_uses_again_stays(news, last_step):
    news.insert(news.news(UNIT.begin, 9))
    steps = list(MoveStep)
    lifecycle.run_moves(
        news.stores, news.begin(Transition.HOT_TO_WARM), NOW, "test", steps[: steps.index(last_step) + 1]
    )
    trash_warm_range(news)

    destroy_all_trash(news)

    assert news.left(news.warm) == 9
