"""Refuse a query in which SQL would treat a document's value differently than MongoDB does.

A value that does not fit its field's declared type is NULL in its column, and its text is in the JSON column `_exact`.
A collection's default collation does not apply in SQL.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tiering.model import EXACT_COLUMN, Dataset, Kind
from tiering.query.engine import BoundFilter, DatasetScan, exact_member, quote_identifier, quote_literal
from tiering.query.plan.field_uses import list_compared_texts, list_typed_fields
from tiering.query.plan.syntax import BadQuery, DatasetNeed, Node
from tiering.query.stores import duck
from tiering.stores.bson.columns import ID_COLUMN

_ID_NUMBER = r"""TRY_CAST(regexp_extract({}, '^\{{"\$number\w+": "(.+)"\}}$', 1) AS DOUBLE)"""


class UncomparableValues(BadQuery):
    """A statement uses values of documents that SQL would not compare as MongoDB does."""


def add_field_checks(scan: DatasetScan, select: Node, need: DatasetNeed) -> DatasetScan:
    """Return the scan of a collection, with the fields whose use in a statement the fetch must check."""
    fields = [field for field in scan.dataset.fields if field.name in need.columns]
    names = {field.name for field in fields} | {scan.dataset.time_column}.intersection(need.columns)
    texts = [field.name for field in fields if field.kind in (Kind.TEXT, Kind.EXACT_TEXT)]
    return replace(
        scan, checked_fields=list_typed_fields(select, names), compared_texts=list_compared_texts(select, texts)
    )


def require_no_collation(scan: DatasetScan, has_collation: Callable[[], object]) -> None:
    """Raise UncomparableValues if a statement compares texts by their bytes, though their collection does not."""
    if scan.compared_texts and has_collation():
        name = min(scan.compared_texts)
        cause = f"the collection has a default collation, which SQL does not apply to {name}"
        hint = (
            f"Specify the comparison wherever {name} is compared, sorted or grouped: `{name} COLLATE NOCASE` ignores "
            f"case, and `{name} COLLATE C` compares bytes. The Python client applies the collection's collation."
        )
        raise UncomparableValues("query", scan.dataset.name, cause, hint)


def candidate_condition(scan: DatasetScan, bounds: tuple[BoundFilter, ...]) -> tuple[str, list[Any]]:
    """Return a DuckDB condition, with its parameters, for the documents that pass `bounds` or might.

    A document might pass a filter on a field whose value does not fit. One without a valid time passes no time filter,
    as in MongoDB.
    """
    tests = []
    values: list[Any] = []
    for bound in bounds:
        operator = "IN" if bound.operator == "=" else bound.operator
        test = f"{quote_identifier(bound.column)} {operator} ({', '.join('?' * len(bound.values))})"
        values += bound.values
        if bound.column == ID_COLUMN:
            test += f" OR {_ID_NUMBER.format('_id')} IN (SELECT {_ID_NUMBER.format('unnest(?::VARCHAR[])')})"
            values.append(list(bound.values))
        elif bound.column in scan.checked_fields - {scan.dataset.time_column}:
            test += f" OR {exact_member(bound.column)} IS NOT NULL"
        tests.append(f"({test})")
    return " AND ".join(tests) or "true", values


def require_fitting_values(engine: duck.Connection, scan: DatasetScan) -> None:
    """Raise UncomparableValues if a document that might match has a value that a field in use cannot hold.

    The statistics of `_exact` let DuckDB skip the lake files without such values.
    """
    if not scan.checked_fields:
        return
    dataset = scan.dataset
    names = sorted(scan.checked_fields)
    members = list(map(exact_member, names))
    condition, values = candidate_condition(scan, (*scan.bounds, *scan.value_bounds))
    statement = f"""SELECT _id, {", ".join(members)} FROM {quote_identifier(dataset.name)}
                    WHERE {EXACT_COLUMN} IS NOT NULL AND coalesce({", ".join(members)}) IS NOT NULL AND {condition}
                    LIMIT 1"""
    with duck.map_errors("read", dataset.name):
        rows = engine.execute(statement, values).fetchall()
    for id_text, *texts in rows:
        name, text = next((name, text) for name, text in zip(names, texts, strict=True) if text is not None)
        cause = (
            f"the document {id_text[:60]} has the value {text[:40]} in {name}, which that column's type cannot hold, "
            "so SQL would treat it as NULL"
        )
        raise UncomparableValues("query", dataset.name, cause, _describe_remedy(dataset, name))


def _describe_remedy(dataset: Dataset, name: str) -> str:
    leave_out = f"To leave such documents out, add the condition `({EXACT_COLUMN} ->> {quote_literal(name)}) IS NULL`."
    for field in dataset.fields:
        if field.name == name:
            return (
                f"{leave_out} To compare values of any type, add `{name}_json: {{path: {field.path}, type: json}}` at "
                "the end of the dataset's `fields` in the policy file, and use that column."
            )
    return f"{leave_out} If the times are texts or numbers, declare the dataset's `time_format` in the policy file."
