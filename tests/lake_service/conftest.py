"""One tiered table for the tests that do not change it."""

import pytest

from tests.lake_service.slices import VALUES, SlicedTable


@pytest.fixture(scope="module")
def table(module_settings, tmp_path_factory):
    """Has a column of each type in VALUES, from field id 3 on."""
    columns = ", ".join(f"c{number} {kind}" for number, kind in enumerate(VALUES, 3))
    values = ", ".join(
        f"(ARRAY[{', '.join(f'$v${text}$v$' for text in texts)}])[n % {len(texts) + 1}]::{kind}"
        for kind, texts in VALUES.items()
    )
    return SlicedTable.create(module_settings, tmp_path_factory.mktemp("lake"), columns, values)
