"""Define DuckDB macros that make PostgreSQL types such as enums and intervals behave correctly in a query.

DuckDB receives the values of these types as text. plan/rewrite.py wraps them in macro calls, and this module defines
the macros once the rows have been fetched.

If DuckDB cannot compare a type, PostgreSQL sorts the distinct values, and the macro maps each value to its position in
that order. This is exact for any type, including the types of extensions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.model.text import format_bytes
from tiering.query.engine import INCOMING, quote_identifier, quote_literal
from tiering.query.plan import nodes
from tiering.query.plan.nodes import TextOrigin
from tiering.query.plan.operands import Macro, MacroPurpose, column_error
from tiering.query.plan.rewrite import INTERVAL_OF_PARTS, INTERVAL_PARTS
from tiering.query.plan.syntax import Node, walk_tree
from tiering.query.plan.text_types import DIGITS, ComparisonFamily, decimal_conversion
from tiering.query.stores import catalog, duck
from tiering.query.views import DatasetView
from tiering.stores.postgres.connection import Postgres

RANKED_MAX = 1_000_000
RANKED_BYTES_MAX = 100_000_000
"""The maximum total size of the distinct values that a query sends to PostgreSQL to be sorted."""

_INTERVAL_MACROS = (
    f"{INTERVAL_PARTS[0]}(x) AS year(x) * 12 + month(x)",
    f"{INTERVAL_PARTS[1]}(x) AS day(x)",
    f"{INTERVAL_PARTS[2]}(x) AS (hour(x) * 60 + minute(x)) * 60000000 + microsecond(x)",
    f"{INTERVAL_OF_PARTS}(m, d, u) AS to_months(m::INTEGER) + to_days(d::INTEGER) + to_microseconds(u::BIGINT)",
)


@dataclass(frozen=True, slots=True)
class Macros:
    """Creates the DuckDB macros that let one query treat values stored as text like their PostgreSQL types.

    `database` is the PostgreSQL database that defines the types.
    """

    engine: duck.Connection
    database: Postgres
    views: Mapping[str, DatasetView]

    def define(self, macros: Iterable[Macro]) -> Iterator[str]:
        """Create the given macros in DuckDB, and yield any warnings for the user.

        Raises:
            BadQuery: A constant is not valid for the column's type, the type cannot be sorted, or the column has too
                many distinct values.
        """
        # Grouping comes first, because it changes the texts in the views.
        for macro in sorted(macros, key=lambda macro: macro.purpose is not MacroPurpose.GROUPING):
            self._define(macro)
            if (
                macro.purpose is MacroPurpose.GROUPING
                and self._unify_spellings(macro)
                and not macro.origin.type.is_number
            ):
                names = ", ".join(macro.origin.names)
                yield f"Equal values of {names} are spelled in several ways. The result uses one of them."

    def _define(self, macro: Macro) -> None:
        origin = macro.origin
        kind = macro.origin.type
        body = kind.conversion
        is_exact = kind.family is ComparisonFamily.NATIVE
        if kind.family is ComparisonFamily.NUMERIC:
            texts, values = self._texts_query(origin)
            rows = self.engine.execute(f"SELECT DISTINCT {DIGITS} FROM ({texts})", values).fetchall()
            body, is_exact = decimal_conversion([digits for (digits,) in rows])
        if macro.purpose is MacroPurpose.EQUALITY:
            body = self._spelling_expression(origin)
        elif macro.purpose is not MacroPurpose.VALUE and not is_exact:
            body = self._rank_expression(macro)
        problem = (
            "is NaN, infinite or wider than 38 digits"
            if kind.family is ComparisonFamily.NUMERIC
            else "is not a plain list"
        )
        error = column_error(origin, f"has a value that {problem}")
        if macro.purpose is MacroPurpose.VALUE:
            body = body.replace("error(refusal)", f"error({quote_literal(f'{error.cause}. {error.hint}')})")
        self.engine.execute(f"CREATE TEMP MACRO {macro.name}(x VARCHAR) AS {body}")
        for definition in _INTERVAL_MACROS if kind.family is ComparisonFamily.INTERVAL else ():
            self.engine.execute(f"CREATE OR REPLACE TEMP MACRO {definition}")

    def _texts_query(self, origin: TextOrigin) -> tuple[str, list[Any]]:
        """Return SQL and parameters that select every value of the columns and constants in `origin` as `x`."""
        parts = ["SELECT unnest(?::VARCHAR[]) AS x"]
        values = [sorted(origin.constants)]
        for dataset, column in sorted(origin.columns):
            condition, bounds = self.views[dataset].scan.condition
            quoted_column = quote_identifier(column)
            parts.append(
                f"SELECT {quoted_column} FROM {quote_identifier(dataset)} WHERE {quoted_column} NOTNULL AND {condition}"
            )
            values += bounds
        return " UNION ALL ".join(parts), values

    def _spelling_expression(self, origin: TextOrigin) -> str:
        """Return a DuckDB expression that converts each constant in `origin` to the form in which PostgreSQL prints it.

        Stored values are already in that form, so they can then be compared with the constants as text.
        """
        with _explain_comparison_errors(origin):
            spellings = catalog.canonical_spellings(self.database, origin.type, sorted(origin.constants))
        cases = " ".join(
            f"WHEN {quote_literal(old)} THEN {quote_literal(new)}" for old, new in spellings.items() if old != new
        )
        return f"CASE x {cases} ELSE x END" if cases else "x"

    def _rank_expression(self, macro: Macro) -> str:
        """Return a DuckDB expression that maps a value's text, `x`, to its position in PostgreSQL's sort order."""
        texts, values = self._texts_query(macro.origin)
        self.engine.execute(f"CREATE OR REPLACE TEMP TABLE tiering_texts AS SELECT DISTINCT x FROM ({texts})", values)
        statement = "SELECT count(*), coalesce(sum(strlen(x)), 0) FROM tiering_texts"
        count, size = self.engine.execute(statement).fetchall()[0]
        if count > RANKED_MAX or size > RANKED_BYTES_MAX:
            limit = f"{RANKED_MAX:,} values or {format_bytes(RANKED_BYTES_MAX)}"
            raise column_error(
                macro.origin, f"has {count:,} distinct values in the time range; at most {limit} are compared"
            )
        distinct_texts = self.engine.table("tiering_texts").to_arrow_table().column(0).to_pylist()
        with _explain_comparison_errors(macro.origin):
            groups = catalog.group_equal_values(self.database, macro.origin.type, distinct_texts)
        rank = self._index_expression(f"{macro.name}_first", [group[0] for group in groups])
        other_ranks = {text: number for number, group in enumerate(groups) for text in group[1:]}
        if not other_ranks:
            return rank
        other_index = self._index_expression(f"{macro.name}_other", list(other_ranks))
        return f"coalesce({rank}, {list(other_ranks.values())}[{other_index} + 1])"

    def _index_expression(self, name: str, texts: Sequence[str]) -> str:
        """Return a DuckDB expression for the index of `x` in `texts`. It uses an ENUM type for constant-time lookup."""
        if not texts:
            return "NULL::BIGINT"
        self.engine.register(INCOMING, pa.table({"x": texts, "n": pa.array(range(len(texts)))}))
        self.engine.execute(f"CREATE TYPE {name} AS ENUM (SELECT x FROM {quote_identifier(INCOMING)} ORDER BY n)")
        self.engine.unregister(INCOMING)
        return f"enum_code(TRY_CAST(x AS {name}))::BIGINT"

    def _unify_spellings(self, macro: Macro) -> bool:
        """Make the DuckDB views show equal values, such as 1.0 and 1.00, as the same text, so that they group together.

        Return whether any value was changed.
        """
        texts, values = self._texts_query(macro.origin)
        table = f"{macro.name}_spellings"
        # A constant of the statement cannot be respelled, so its spelling wins.
        order = f"list_contains([{', '.join(map(quote_literal, macro.origin.constants))}], x) DESC, length(x), x"
        (count,) = self.engine.execute(
            f"""CREATE TEMP TABLE {table} AS
                SELECT x, first(x) OVER (PARTITION BY {macro.name}(x) ORDER BY {order}) AS chosen
                FROM (SELECT DISTINCT x FROM ({texts})) QUALIFY x <> chosen""",
            values,
        ).fetchall()[0]
        for dataset, column in macro.origin.columns if count else ():
            stored_value = f"{self.views[dataset].stored_view}.{quote_identifier(column)}"
            self.views[dataset].replace_column(
                column, f"coalesce((SELECT chosen FROM {table} WHERE x = {stored_value}), {stored_value})"
            )
        return bool(count)


def respell_constants(database: Postgres, select: Node, macro: Macro) -> None:
    """Replace each constant that a SELECT passes to `macro` with the text that PostgreSQL prints for that value.

    The macro call is removed. This keeps long IN lists fast, because each call would expand to a CASE over all the
    constants.
    """
    origin = macro.origin
    with _explain_comparison_errors(origin):
        spellings = catalog.canonical_spellings(database, origin.type, sorted(origin.constants))
    for call in [node for node in walk_tree(select) if node.get("function_name") == macro.name]:
        if (text := nodes.constant_text(call["children"][0], origin.type, "")) in spellings:
            nodes.replace_node(call, nodes.text(spellings[text]))
    remaining_texts = {nodes.constant_text(node, origin.type, "") for node in walk_tree(select)}
    macro.origin = replace(origin, constants=origin.constants & remaining_texts)


@contextmanager
def _explain_comparison_errors(origin: TextOrigin) -> Iterator[None]:
    """Convert PostgreSQL's rejection of a comparison into a BadQuery error that identifies the columns."""
    try:
        yield
    except errors.AccessDenied, errors.TransientError:
        raise
    except errors.TieringError as exc:
        raise column_error(origin, f"cannot be compared: {exc.cause}") from exc
