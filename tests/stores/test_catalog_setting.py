"""The setting that configures external Iceberg catalogs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.model.catalogs import parse_catalogs

NAMES = st.text("abc_-1", min_size=1)
PROPERTIES = st.dictionaries(st.text("aB3.-", min_size=1), st.text("a:/@%=,?&"), min_size=1)


@given(st.dictionaries(NAMES, PROPERTIES))
def test_the_properties_are_read_as_they_were_written(catalogs):
    items = [f"{name}.{key}={value}" for name, properties in catalogs.items() for key, value in properties.items()]
    assert parse_catalogs(",".join(items)) == catalogs


@pytest.mark.parametrize("text", ["hunter2", "token=hunter2", '{"a": {"token": "hunter2"}}', "'a.token=hunter2'"])
def test_another_form_is_refused_without_quoting_it(text):
    with pytest.raises(ValueError, match="CATALOG.PROPERTY=VALUE") as raised:
        parse_catalogs(text)
    assert "hunter2" not in str(raised.value)
