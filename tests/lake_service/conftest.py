"""One tiered table for the tests that do not change it."""

import pytest

from tests.lake_service.slices import SlicedTable

VALUES = {
    "text": ["", "it's \\ 业\n", "$1", "a", "a "],
    "uuid": ["00000000-0000-0000-0000-000000000001", "ffffffff-ffff-ffff-ffff-ffffffffffff"],
    "bigint": ["-9223372036854775808", "-5", "5000000000"],
    "varchar(5)": ["a", "A"],
    "char(3)": ["a"],
    "real": ["0.1", "NaN", "-Infinity", "1e-45", "3.4028235e38"],
    "float8": ["-0", "5e-324", "0.30000000000000004", "Infinity"],
    "numeric(10,3)": ["-0.5", "NaN"],
    "numeric": ["1e40", "1.50"],
    "date": ["0044-03-15 BC", "0001-02-03", "infinity", "5874897-12-31"],
    "timestamp": ["0044-03-15 01:02:03.5 BC", "-infinity", "294276-12-31"],
    "timestamptz": ["0044-03-15 01:02:03Z BC", "0012-01-02Z", "2025-01-01 00:00:00.000001+08", "infinity"],
    "interval": ["-1 mon +2 days -00:00:03", "-1 day +1 hour"],
    "bytea": ["\\x", "\\x00ff5c"],
    "bool": ["t", "f"],
    "jsonb": ['{"a": [1.0, null]}'],
    "int[]": ["{1,NULL}", "{}"],
}


@pytest.fixture(scope="module")
def table(module_settings, tmp_path_factory):
    """Has a column of each type in VALUES, from field id 3 on."""
    columns = ", ".join(f"c{number} {kind}" for number, kind in enumerate(VALUES, 3))
    values = ", ".join(
        f"(ARRAY[{', '.join(f'$v${text}$v$' for text in texts)}])[n % {len(texts) + 1}]::{kind}"
        for kind, texts in VALUES.items()
    )
    return SlicedTable.create(module_settings, tmp_path_factory.mktemp("lake"), columns, values)
