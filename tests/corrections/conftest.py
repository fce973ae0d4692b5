"""A table of notes on one database. Tests choose otherwise with the parameters `dataset` and `databases`."""

import pytest

from tests.corrections.notes import TABLE, NotesInstallation
from tests.support.setups.few_datasets import without_mongo
from tiering.context import reuse_stores


@pytest.fixture
def dataset():
    return TABLE


@pytest.fixture
def databases():
    return 1


@pytest.fixture
def site(request, dataset, databases, tmp_path):
    """Its commands share their connections, as the tasks of a flow do."""
    settings = request.getfixturevalue("fresh_settings" if databases == 1 else "fresh_two_database_settings")
    if dataset == TABLE:
        settings = without_mongo(settings)
    with reuse_stores():
        yield NotesInstallation.create(settings, tmp_path, dataset)
