"""Parse the keys `table` and `collection`, which name an existing table or collection as a dataset's hot tier."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tiering.model import Dataset
from tiering.policy.kinds import rules_of
from tiering.policy.reader import PolicyKey

_TABLE = re.compile(r'("?)([^".]+)\1\.("?)([^".]+)\3')
OWN_SCHEMAS = ("warm", "live", "tiering", "tiering_cold", "tiering_stage", "tier_trash")
_NAME_BYTES_MAX = 63


def read_table(value: object, at: PolicyKey) -> str:
    """Parse a table name of the form `schema.name`. The name is case-sensitive, with or without double quotes."""
    match = _TABLE.fullmatch(value) if isinstance(value, str) and value.isprintable() else None
    if not match or any(len(part.encode()) > _NAME_BYTES_MAX for part in match.groups()):
        raise at.error(f"{value!r} is not a table's name with its schema", "Write, for example, public.orders.")
    if match[2] in OWN_SCHEMAS:
        raise at.error(f"the schema {match[2]} is reserved for Tiering's own tables", "Use another schema.")
    return f"{match[2]}.{match[4]}"


def read_collection(value: object, at: PolicyKey) -> str:
    """Return `value` if it is a valid name for a MongoDB collection. Otherwise raise PolicyError."""
    if (
        not isinstance(value, str)
        or not value.isprintable()
        or not re.fullmatch(r"(?!system\.)[^$.]+(\.[^$.]+)*", value)
    ):
        raise at.error(f"{value!r} is not a collection's name", "Write, for example, pageViews.")
    return value


def check_sources(datasets: Sequence[Dataset], at: PolicyKey) -> None:
    """Raise PolicyError if two datasets use the same table or collection, or if the key does not match the database
    type.
    """
    owners = {source: dataset.name for dataset in datasets for source in rules_of(dataset).implied_sources(dataset)}
    for dataset in datasets:
        for key, name, store in (("table", dataset.table, "postgresql"), ("collection", dataset.collection, "mongodb")):
            if name and dataset.hot != store:
                raise (at / dataset.name / key).error(
                    f"this key applies only to {store}", "Remove the key, or correct `hot`."
                )
            if name and (key, name) in owners:
                raise (at / dataset.name / key).error(
                    f"{name} is already used by the dataset {owners[key, name]}. A table or collection can belong "
                    "to only one dataset"
                )
            owners[key, name] = dataset.name
