"""Prepare a statement on collections, so that it uses the values of the numbers in their documents."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from tiering.model import EXACT_COLUMN, Column, Kind
from tiering.query.numbers.rewrite import ID, JSON, NumberOperands, NumberRewriter, has_wrapper_path
from tiering.query.plan.nodes import ResultField, TextOrigin
from tiering.query.plan.rewrite import UnknownPosition
from tiering.query.plan.syntax import BadQuery, Node, require_select
from tiering.query.stores import duck
from tiering.stores.bson.columns import ID_COLUMN


@dataclass(frozen=True, slots=True)
class NumberRewrite:
    """A statement, and if it was rewritten, what its macros must know."""

    select: Node
    operands: NumberOperands | None = None


def rewrite_numbers(
    engine: duck.Connection,
    text: str,
    select: Node,
    collections: Mapping[str, Sequence[Column]],
    tables: Mapping[str, Sequence[Column]],
) -> NumberRewrite:
    """Rewrite a copy of a statement. `collections` and `tables` have the columns of its views.

    Raises:
        BadQuery: The positions of the columns that may have numbers cannot be determined.
    """
    datasets = {name: [ResultField(column.name) for column in columns] for name, columns in tables.items()}
    for name, columns in collections.items():
        datasets[name] = [_describe_field(name, column) for column in columns]
    if not any(field.origin for fields in datasets.values() for field in fields):
        return NumberRewrite(select)
    for fields in datasets.values() if EXACT_COLUMN in text.lower() else ():
        fields.append(ResultField(EXACT_COLUMN))
    operands = NumberOperands(text)
    rewriter = NumberRewriter(
        operands, partial(duck.expression_text, engine), has_wrapper_path=has_wrapper_path(select)
    )
    new_select = json.loads(json.dumps(select))
    try:
        rewriter.rewrite(new_select, datasets)
    except UnknownPosition:
        cause = "it refers to columns by position, so the numbers in `_id` or a `json` field would be compared as text"
        raise BadQuery("query", "SQL", cause, "Select the columns by name.") from None
    if new_select == select:
        return NumberRewrite(select, operands if operands.textual_columns else None)
    # The parser fills in the members that the new nodes lack, which the next rewrite reads.
    return NumberRewrite(require_select(duck.parse_sql(engine, duck.query_text(engine, new_select))), operands)


def _describe_field(dataset: str, column: Column) -> ResultField:
    if column.name != ID_COLUMN and column.kind is not Kind.EXACT_TEXT:
        return ResultField(column.name)
    kind = ID if column.name == ID_COLUMN else JSON
    return ResultField(column.name, TextOrigin(kind, frozenset({(dataset, column.name)})))
