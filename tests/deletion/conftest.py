"""A table and a collection with the same rows, on one database or two."""

import pytest

from tests.deletion.notes import NotesInstallation


@pytest.fixture
def site(fresh_settings, tmp_path):
    return NotesInstallation.create(fresh_settings, tmp_path)


@pytest.fixture
def two_databases(fresh_two_database_settings, tmp_path):
    return NotesInstallation.create(fresh_two_database_settings, tmp_path)


@pytest.fixture(params=["site", "two_databases"])
def either(request):
    return request.getfixturevalue(request.param)
