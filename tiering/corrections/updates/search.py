"""Find the rows that an update selects, and test their new values against the table's constraints before any write."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, override

import pyarrow.compute as pc

from tiering import errors
from tiering.corrections.condition import SAMPLE_CHARACTERS_MAX, TableCondition
from tiering.corrections.plan import SelectedKeys, Span
from tiering.corrections.stores.update_checks import NEW_ROW, RowChange, unsupported_error
from tiering.lifecycle.schema import read_layout
from tiering.query import quote_identifier
from tiering.stores.postgres.conversion import ConvertedValue
from tiering.stores.postgres.matching import mentions_name


@dataclass(frozen=True, slots=True)
class UpdateSearch(TableCondition):
    """Finds the rows that an update will change, and tests their new values against the constraints.

    Set `tries_values` to False, which skips that test, if some rows may already have their new values.
    """

    change: RowChange
    tries_values: bool

    operation: ClassVar[str] = "update"

    @property
    @override
    def _hint(self) -> str:
        statement = f"SELECT expression FROM {self.dataset.name} WHERE …"
        return f'PostgreSQL evaluates --set and --where. Try them in `tiering query --engine postgres "{statement}"`.'

    @override
    def find_keys(self, span: Span | None, rows_max: int | None = None) -> SelectedKeys:
        """Return the keys and times of the rows to update.

        Besides the errors of the base method, raises RowsRefused if an updated row would violate a constraint, and
        Unsupported if a row has no usable key.
        """
        expressions = self._key_expressions()
        trials = self._build_trials() if self.tries_values else {}
        chunks = self._query_at_most([*expressions, *trials], span, rows_max)
        for chunk in chunks:
            for results, causes in zip(chunk.columns[1 + len(expressions) :], trials.values(), strict=True):
                if (position := pc.min(results).as_py()) is not None:
                    cause = f"an updated row would violate {causes[int(position)]}"
                    raise errors.RowsRefused("update", self.dataset.name, cause, "Correct --set or --where.")
        chunks = [chunk.select(range(1 + len(expressions))) for chunk in chunks]
        keys = list(self._read_keys(chunks))
        has_nulls = any(column.null_count for chunk in chunks for column in chunk.columns)
        if has_nulls or any(at is None for _, at in keys) or len({key for key, _ in keys}) < len(keys):
            raise unsupported_error(
                self.dataset,
                "a selected row cannot be identified, because it has no time, has NULL in its key, or has the "
                "same key as another row",
            )
        return keys

    def _build_trials(self) -> dict[str, list[str]]:
        """Map each SQL test of an updated row to the descriptions of the constraints that it checks.

        A test evaluates to the list index of the first violated constraint, or to NULL.
        """
        change = self.change
        trials = {f"(SELECT {change.violation_sql} FROM {self._new_row})": list(change.violations)}
        for name, text in {**change.expressions, **change.generated}.items():
            if pg_type := change.limited_types.get(name):
                # A cast cuts a value that is too long, where the assignment refuses it unless only spaces are cut.
                as_text = "({})::text[]" if pg_type.endswith("[]") else "rtrim(({})::text)"
                whole = as_text.format(f"\n{text}\n")
                cut = as_text.format(f"CAST((\n{text}\n) AS {pg_type})")
                trial = f"CASE WHEN {whole} <> {cut} THEN 0 END"
                if name in change.generated:
                    trial = f"(SELECT {trial} FROM {self._assigned_values})"
                trials[trial] = [f"the type of {name}, {pg_type}"]
        return trials

    @property
    def _assigned_values(self) -> str:
        """A subquery with the new values, whose columns shadow the same columns of the outer query's row."""
        return f"(SELECT {', '.join(self._cast_values(self.change.expressions))}) assigned"

    @property
    def _new_row(self) -> str:
        """A subquery that yields the outer query's row as it would be after the update, for testing constraints."""
        change = self.change
        values = self._cast_values(change.generated)
        for column in read_layout(self.stores, self.dataset).live:
            if column.name not in change.generated and mentions_name(change.violation_sql, column.name):
                values.append(quote_identifier(column.name))
        return f"(SELECT {', '.join(values)} FROM {self._assigned_values}) {quote_identifier(NEW_ROW)}"

    def _cast_values(self, expressions: Mapping[str, str]) -> list[str]:
        columns = [column for column in self.change.columns if column.name in expressions]
        return [f"CAST((\n{expressions[c.name]}\n) AS {c.pg_type}) AS {quote_identifier(c.name)}" for c in columns]

    def sample_values(self, count: int, span: Span | None) -> list[ConvertedValue]:
        """Return the old and new values of the first rows in a time range."""
        key = ", ".join(map(quote_identifier, self.dataset.table_key or self.dataset.key))
        names = [column.name for column in self.change.columns]
        texts = [f"left({quote_identifier(name)}::text, {SAMPLE_CHARACTERS_MAX})" for name in names]
        new_texts = [f"(SELECT {text} FROM {self._new_row})" for text in texts]
        values = []
        for key_text, *cells in self._query_first_rows([f"concat_ws(', ', {key})", *texts, *new_texts], count, span):
            for name, old, new in zip(names, cells[: len(names)], cells[len(names) :], strict=True):
                values.append(ConvertedValue(key_text, name, old, new))
        return values
