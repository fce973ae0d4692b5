"""Define the DuckDB view through which a user's SQL statement reads a dataset.

This module also searches the view's rows for values that would make the query's result wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from tiering.model import EXACT_COLUMN, Kind
from tiering.model.text import plural
from tiering.query.engine import KINDS_WITH_SPECIALS, DatasetScan, quote_identifier, quote_literal
from tiering.query.plan.syntax import DatasetNeed
from tiering.query.stores import duck

WIDE_DIGITS = 19
"""The smallest DECIMAL precision for which DuckDB uses 128 bits. Smaller decimals overflow at 18 digits."""


@dataclass(slots=True)
class DatasetView:
    """The DuckDB view of one dataset's fetched rows, whose columns can be adjusted for the user's statement.

    The scan must fetch `_exact`, the JSON column for values that Parquet cannot represent. The view exposes that column
    only if the statement mentions it.
    """

    engine: duck.Connection
    scan: DatasetScan
    need: DatasetNeed
    _replaced: dict[str, str] = field(default_factory=dict)
    _note_null: Callable[[str], str] = field(init=False)
    _has_met_null: Callable[[], bool] = field(init=False)

    def __post_init__(self) -> None:
        self.engine.execute(f"ALTER VIEW {quote_identifier(self.scan.dataset.name)} RENAME TO {self.stored_view}")
        name = f"nulls_{self.scan.dataset.name.encode().hex()}"  # `nextval` cannot take every quoted name
        self._note_null, self._has_met_null = duck.create_probe(self.engine, name)
        self._define()

    @property
    def stored_view(self) -> str:
        """The quoted name of the underlying DuckDB view, which has the fetched rows without any adjusted columns."""
        return quote_identifier(f"{self.scan.dataset.name} stored")

    def replace_column(self, column: str, expression: str) -> None:
        """Redefine the DuckDB view so that `column` has the value of the SQL `expression`."""
        self._replaced[column] = expression
        self._define()

    def _define(self) -> None:
        values = {c.name: self._replaced.get(c.name, quote_identifier(c.name)) for c in self.scan.visible_columns}
        # A probe notes whether the statement meets a NULL. If it does not, `_exact` is not read, which
        # would cost a request for each lake file. The time column stays plain, so that filters on it reach the files.
        for column in self._lossy_columns() - {self.scan.dataset.time_column}:
            value = values[column]  # with `THEN NULL`, DuckDB 2 would optimize the probe away
            values[column] = f"coalesce({value}, CASE WHEN {self._note_null(value)} < 0 THEN {value} END)"
        select_items = [f"{value} AS {quote_identifier(column)}" for column, value in values.items()]
        select_items += [EXACT_COLUMN] if self.need.wants_exact else []
        name = quote_identifier(self.scan.dataset.name)
        self.engine.execute(
            f"CREATE OR REPLACE TEMP VIEW {name} AS SELECT {', '.join(select_items)} FROM {self.stored_view}"
        )

    def widen_decimals(self, *, trims: bool) -> None:
        """Cast the view's DECIMAL columns to 128 bits, to avoid an overflow.

        With `trims`, also drop the decimal places that are zero in every row.
        """
        columns = [c for c in self.scan.visible_columns if c.kind is Kind.DECIMAL]
        scales = [c.scale for c in columns]
        # With other places than PostgreSQL's partial sums have, DuckDB would round those when it combines them.
        if trims and columns and not self.scan.summary:
            places = (
                f"max(length(rtrim(split_part({quote_identifier(c.name)}::VARCHAR, '.', 2), '0')))" for c in columns
            )
            condition, values = self.scan.condition
            result = self.engine.execute(
                f"SELECT {', '.join(places)} FROM {self.stored_view} WHERE {condition}", values
            )
            scales = [scale or 0 for scale in result.fetchall()[0]]
        for c, scale in zip(columns, scales, strict=True):
            self.replace_column(
                c.name, f"CAST({quote_identifier(c.name)} AS DECIMAL({max(c.precision, WIDE_DIGITS)}, {scale}))"
            )

    def has_text(self, pattern: str, names: Collection[str]) -> bool:
        """Return whether a regex matches any fetched text in the columns `names`, or in any column if that is empty."""
        tests = [
            f"regexp_matches({quote_identifier(column.name)}, {quote_literal(pattern)})"
            for column in self.scan.visible_columns
            if column.kind in (Kind.TEXT, Kind.EXACT_TEXT) and (column.name in names or not names)
        ]
        condition, values = self.scan.condition
        statement = f"SELECT 1 FROM {self.stored_view} WHERE {condition} AND ({' OR '.join(tests)}) LIMIT 1"
        return bool(tests and self.engine.execute(statement, values).fetchall())

    def find_unheld_values(self) -> Iterator[str]:
        """Describe each column with values that the statement saw as NULL because they do not fit its type.

        An example is a numeric NaN. Call this after the statement has run.
        """
        dataset = self.scan.dataset
        columns = self._lossy_columns()
        has_nulls = self._has_met_null()
        if not has_nulls and dataset.time_column not in columns:
            return
        # A row with such a time has no unit.
        is_only_late = dataset.is_tiered and not has_nulls
        source = quote_identifier(f"{dataset.name} late") if is_only_late else self.stored_view
        condition, values = self.scan.condition
        result = self.engine.execute(
            f"""SELECT name, count(*), min({EXACT_COLUMN} ->> name) FROM (
                    SELECT {EXACT_COLUMN}, unnest(json_keys({EXACT_COLUMN})) AS name FROM {source}
                    WHERE {EXACT_COLUMN} IS NOT NULL AND ({condition}) IS NOT FALSE)
                WHERE name IN ({", ".join(map(quote_literal, columns))}) GROUP BY name ORDER BY name""",
            values,
        )
        for name, count, example in result.fetchall():
            yield (
                f"{dataset.name}.{name} has {plural(count, 'value')} that its type in a query cannot hold, such as "
                f"{str(example)[:40]}"
            )

    def _lossy_columns(self) -> set[str]:
        """Return the statement's columns in which a value that does not fit the type, such as NaN, appears as NULL.

        The set is empty if the statement reads the column `_exact`, which contains those values.
        """
        if self.need.wants_exact:
            return set()
        return {c.name for c in self.scan.columns if c.kind in KINDS_WITH_SPECIALS}.intersection(self.need.columns)
