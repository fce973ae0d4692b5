"""Installations with few datasets: an erasure searches each dataset that has a subject several times."""

from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.personal_data import open_people

TABLES = ("user_activity", "audit_log", "positions")


def install_activity(settings, directory, *other_tables):
    return FewDatasets.on(without_mongo(settings), directory, "user_activity", *other_tables)


def open_tables(settings, *, lock=False):
    """Like `open_people`, without the datasets and stores that it leaves empty."""
    return open_people(without_mongo(settings), lock=lock, only=TABLES)
