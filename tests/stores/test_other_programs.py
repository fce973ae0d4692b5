"""Requirements of external programs that the tests cannot run, taken from their documentation."""

from __future__ import annotations

import tomllib
from importlib.metadata import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from pyiceberg.schema import Schema
from pymongo.common import MIN_SUPPORTED_WIRE_VERSION
from pymongo.errors import OperationFailure

from tests.support.setups.lake_table import BARS, DAY
from tiering import errors
from tiering.stores.lake.schema import lake_schema, partition_spec, table_properties
from tiering.stores.mongo.errors import translate_error

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


def test_spark_vectorized_reader_is_disabled():
    assert table_properties(Schema())["read.parquet.vectorization.enabled"] == "false"


def test_partition_field_id_differs_from_column_ids():
    schema = lake_schema("bars", BARS)
    assert partition_spec(DAY, schema, "ts").last_assigned_field_id not in schema.field_ids


@pytest.mark.parametrize("code", [290, 365, 402, 433, 449])
def test_overloaded_mongodb_is_transient(code):
    assert isinstance(translate_error(OperationFailure("busy", code), "move", "news"), errors.TransientError)


@pytest.mark.parametrize(
    ("name", "version"),
    [("boto3", "1.40.60"), ("pyarrow", "20.0.0")],
    ids=["no conditional copy", "no UUID in Parquet"],
)
def test_unsupported_dependency_versions_are_excluded(name, version):
    (required,) = (one for one in map(Requirement, PROJECT["dependencies"]) if one.name == name)
    assert version not in required.specifier


def test_every_newer_python_that_great_expectations_supports_is_allowed():
    newer = [f"3.{minor}" for minor in range(14, 30)]
    supported = SpecifierSet(metadata("great-expectations")["Requires-Python"]).filter(newer)
    assert list(SpecifierSet(PROJECT["requires-python"]).filter(newer)) == list(supported)


def test_driver_supports_the_mongodb_of_the_platform():
    assert MIN_SUPPORTED_WIRE_VERSION <= 9, "MongoDB 4.4"
