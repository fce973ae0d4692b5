"""Determine the multiplier that converts each numeric column of a file to the dataset's units.

In order of precedence, it comes from `--map`, the column's header, the prices, or a known vendor's convention.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any

import numpy as np

from tiering import errors
from tiering.ingest.files.plan import average_price, statements, timeframes, units, values
from tiering.ingest.files.plan.columns import ColumnInput
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.questions import Question, placeholder
from tiering.ingest.files.plan.sources import PRICES, TRADED, SourceFormat
from tiering.ingest.files.platform_bars import has_row_units, with_row_units
from tiering.ingest.files.reading import TableReader

SHARE_PRICE_MIN = 3
"""The average price (amount ÷ volume) that separates the two unit conventions of China's broad indices.

The average is above this value in shares and yuan, and below it in lots and thousands.
"""


def with_units(
    reader: TableReader, lines: Any, batch: Any, questions: list[Question], *, checks_amounts: bool
) -> TableReader:
    """Return a reader with the unit multipliers of its numeric columns, inferred from the first rows.

    If a unit is unclear, append to `questions` or raise SchemaMismatch.
    """
    if has_row_units(reader):
        return with_row_units(reader)
    scales = _Scales(reader, lines, batch)
    scales.from_headers()
    if question := scales.from_prices() or scales.ask_about_figures() or scales.ask_about_convention():
        questions.append(question)
        return reader
    scales.from_conventions()
    if checks_amounts:
        scales.check_average_price()
    inputs = tuple(replace(field, factor=scales.factors.get(field.column)) for field in reader.matched.inputs)
    return replace(reader, matched=replace(reader.matched, inputs=inputs))


class _Scales:
    """Works out the unit multipliers of a table's numeric columns step by step, using its first rows."""

    def __init__(self, reader: TableReader, lines: Any, batch: Any) -> None:
        self._reader = reader
        self._lines = lines
        self._batch = batch
        self._numbers = {
            field.column: field
            for field in reader.matched.inputs
            if field.positions and values.is_number(field.pg_type)
        }
        self.factors: dict[str, int | Decimal] = {
            field.column: field.factor for field in reader.matched.inputs if field.factor
        }
        names = reader.read_names(lines, batch, values.ParseProblems())[0]
        distinct: list[list[Any]] = [
            names[n].drop_null().unique().to_pylist() if n in names else [] for n in ("market", "symbol", "timeframe")
        ]
        markets, symbols, lengths = distinct
        self._symbols = symbols
        self._are_daily = all(timeframes.seconds_of(length) == timeframes.DAY for length in lengths)
        self._is_chinese = markets == ["CN"]
        self._contract = next(filter(units.has_other_lots, symbols), "") if self._is_chinese else ""
        self._are_stocks = self._is_chinese and all(map(units.is_stock, symbols))

    def from_headers(self) -> None:
        """Set multipliers from the units stated in the header.

        Lots are taken as 100 shares only for China's market, or if the prices confirm that size.
        """
        in_lots = None
        for column, field in self._numbers.items():
            if column in self.factors or not field.unit or (field.unit == "%" and column not in (*PRICES, *TRADED)):
                continue
            unit = units.parse_unit(field.unit)
            if unit is None or (unit.is_lots and column != "volume"):
                is_known = unit is None and all(map(units.parse_unit, field.unit.split(";")))
                problem = "units that differ" if is_known else "an unknown unit"
                raise self._unit_error(f"{self._header_name(field)} has {problem}: {field.unit}", [column])
            self._set_factor(
                column, unit.factor * (units.LOT if unit.is_lots else 1), f"as the header says ({field.unit})"
            )
            in_lots = (field, unit.factor) if unit.is_lots else in_lots
        if in_lots:
            field, lots = in_lots
            inferred = self._infer_factors(
                [(1, 1), (1, 10), (1, 100)]
            )  # the amount is too small if the lots are smaller
            is_contradicted = inferred not in (None, (1, 1)) and "amount" in self.factors
            if is_contradicted or self._contract or not (self._is_chinese or inferred == (1, 1)):
                cause = (
                    f"{self._header_name(field)} is in lots, and nothing shows that a lot is {units.LOT} shares here"
                )
                raise self._unit_error(cause, ["volume"], f"; N = {lots} keeps the lots")

    def from_prices(self) -> Question | None:
        """Infer the units of Chinese volumes and amounts from their ratio, which must be the average price.

        Return a question for the user if the result contradicts the vendor's usual units, because adjusted prices can
        mislead.
        """
        unknown = [column for column in TRADED if column not in self.factors]
        if not self._is_chinese or self._contract or not unknown:
            return None
        if self._reader.matched.source and all(map(units.is_index, self._symbols)):
            return None  # an index's level fits a pair of units only by chance
        pairs = {
            "volume": [(factor, 1) for factor in units.VOLUME_FACTORS],
            "amount": [(1, factor) for factor in units.AMOUNT_FACTORS],
        }
        factors = self._infer_factors(pairs[unknown[0]] if len(unknown) == 1 else units.UNIT_PAIRS)
        if factors and factors[1] != 1 and len(unknown) == 2 and not self._are_stocks:
            cause = "the amounts are not in single yuan, and the prices show their unit only for stocks"
            raise self._unit_error(cause, TRADED)
        inferred = {column: factor for column, factor in zip(TRADED, factors or (), strict=False) if column in unknown}
        if question := self._ask_about_contradiction(inferred):
            return question
        for column, factor in inferred.items():
            self._set_factor(column, factor, "inferred from the prices")
        return None

    def _ask_about_contradiction(self, inferred: Mapping[str, int]) -> Question | None:
        source = self._reader.matched.source
        if not source or not self._convention_holds(source):
            return None
        usual = {column: source.volume if column == "volume" else source.amount for column in inferred}
        if usual == inferred:
            return None
        cause = f"the prices suggest other units than those of {source.name}, as adjusted prices can"
        adjusted, converted = (shlex.join(self._map_words(factors)) for factors in (usual, inferred))
        options = self._map_words(dict.fromkeys(inferred, placeholder("multiplier")))
        return Question(cause, options, f"Use {adjusted} for adjusted prices, or {converted} for converted units.")

    def ask_about_figures(self) -> Question | None:
        """Return a question for the user if it is unclear whether a financial statement is in units, thousands or
        millions.

        Web pages often state the unit outside the table.
        """
        reader = self._reader
        unknown = [column for column in statements.FIGURES if column in self._numbers and column not in self.factors]
        if not reader.has_vendor_layout or not unknown:
            return None
        cells = []
        for column in unknown:
            cells += reader.read_texts(self._numbers[column], self._batch).drop_null().to_pylist()
        largest = max(np.abs(np.nan_to_num(self._scaled_floats(column))).max() for column in unknown)
        title_unit = units.unit_in_title(reader.layout.title)
        if not cells or (not title_unit and statements.is_in_single_units(reader.layout.header, cells, largest)):
            return None
        cause = f"the figure {cells[0]} could be in single units, thousands or millions"
        if title_unit:
            cause = f"the file's title says «{title_unit}», but does not say which figures have that unit"
        options = self._map_words(dict.fromkeys(unknown, placeholder("multiplier")))
        return Question(cause, options, "The multiplier is 1 for single units, and 1000000 for millions.")

    def ask_about_convention(self) -> Question | None:
        """Return a question for the user if neither the prices nor the vendor reveal the units of Chinese volumes and
        amounts.
        """
        source = self._reader.matched.source
        if not source or not self._is_chinese or self._contract or self._convention_holds(source):
            return None
        multipliers = {"volume": units.LOT, "amount": source.amount}
        unknown = self._numbers.keys() - self.factors.keys()
        in_lots = {column: factor for column, factor in multipliers.items() if column in unknown and factor != 1}
        if not in_lots:
            return None
        in_shares = dict.fromkeys(in_lots, 1)
        cause = f"the units of {source.name} differ by frequency or instrument, and the prices do not show them"
        lots, shares = (shlex.join(self._map_words(factors)) for factors in (in_lots, in_shares))
        if self._suggests_shares(source):
            return Question(cause, self._map_words(in_shares), f"That is for shares; for lots, use {lots}.")
        options = self._map_words(dict.fromkeys(in_lots, placeholder("multiplier")))
        advice = f"Use {shares} for shares, or {lots} for lots."
        if source.name == "investing":
            advice = "Compare one day with the exchange's volume: a file of the CSI 300 has needed 100000."
        return Question(cause, options, advice)

    def _convention_holds(self, source: SourceFormat) -> bool:
        if source.units_hold_for == "daily":
            return self._are_daily and self._are_stocks
        if source.units_hold_for == "stocks":
            return not any(map(units.is_index, self._symbols))
        return source.units_hold_for == "all"

    def _suggests_shares(self, source: SourceFormat) -> bool:
        """Return whether an index's values look like shares and yuan, rather than lots and thousands."""
        if source.amount == 1 or not self._numbers.keys() >= set(TRADED) or not all(map(units.is_index, self._symbols)):
            return False
        volume, amount = map(self._scaled_floats, TRADED)
        return bool(np.nansum(amount) > SHARE_PRICE_MIN * np.nansum(volume))

    def from_conventions(self) -> None:
        """Apply a known vendor's usual units. Raise SchemaMismatch if a column's unit is still unclear."""
        source = self._reader.matched.source
        layout = self._reader.layout
        unknown = [column for column in self._numbers if column not in self.factors and column not in PRICES]
        if unknown and (title_unit := units.unit_in_title(layout.title)):
            cause = f"the file's title says «{title_unit}», but does not say which columns have that unit"
            raise self._unit_error(cause, unknown)
        traded = [column for column in TRADED if column in unknown] if self._is_chinese else []
        if traded and source:
            defaults = {"volume": source.volume, "amount": source.amount}
            if self._contract and any(defaults[column] != 1 for column in traded):
                cause = (
                    f"{self._contract} is not a stock, so neither prices nor the {source.name} format show its units"
                )
                raise self._unit_error(cause, traded)
            for column in traded:
                self._set_factor(column, defaults[column], f"the {source.name} convention")
        elif "volume" in traded:
            name = self._header_name(self._numbers["volume"])
            if name.lower() != "volume" or (layout.is_inferred and not self._contract):
                cause = f"{name} could be in shares or in lots of 100, and the file's turnover does not show which"
                lots = self._map_option("volume", 100)
                shares = self._map_option("volume", 1)
                hint = f"Use {lots} for lots or {shares} for shares; nothing was loaded."
                raise errors.SchemaMismatch("load", self._reader.sheet.name, cause, hint)
            if not self._contract:
                self._reader.inferred["volume"] = f"taken as shares; for lots, use --map '{name}=volume*100'"

    def check_average_price(self) -> None:
        """Check amount ÷ volume against the prices, and raise SchemaMismatch if only a wrong unit explains a gap.

        Other differences are only noted. A multiplier given with `--map` is always accepted.
        """
        if (mismatch := self._find_mismatch()) is None:
            return
        column = mismatch.small_column
        missing = 10 ** abs(mismatch.power)
        other = "amount" if column == "volume" else "volume"
        factor = self.factors.get(column, 1)
        counts_shares = bool(units.SHARES.search(self._header_name(self._numbers["volume"])))
        if self._numbers[column].factor:
            return
        if self._contract or not mismatch.is_wrong_unit(self._symbols, counts_shares=counts_shares):
            fix = self._map_option(column, factor * missing if mismatch.power else "N")
            note = f"{mismatch}, as it can be for an index, adjusted prices, contracts or pence; otherwise use {fix}"
            self._reader.inferred[column] = "; ".join(filter(None, (self._reader.inferred.get(column), note)))
            return
        if self.factors.get(other) == missing:
            cause = f"the {other} is probably not in {mismatch.unit_name}"
            fix = self._map_option(other, 1)
        else:
            unit = mismatch.unit_name if factor == 1 else f"units of {factor * missing:,}"
            cause = f"the {column} is probably in {unit}"
            fix = self._map_option(column, factor * missing)
        hint = f"Use {fix}, or {self._map_option(column, factor)} if the values are right; nothing was loaded."
        raise errors.SchemaMismatch("load", self._reader.sheet.name, f"{mismatch}, so {cause}", hint)

    def _find_mismatch(self) -> average_price.PriceMismatch | None:
        if not self._symbols or not self._numbers.keys() >= {"close", *TRADED}:
            return None
        if self._numbers.keys() >= {"low", "high"}:
            low, high = map(self._scaled_floats, ("low", "high"))
        else:
            close = self._scaled_floats("close")
            low = close / average_price.CLOSE_SLACK
            high = close * average_price.CLOSE_SLACK
        return average_price.find_mismatch(low, high, *map(self._scaled_floats, TRADED))

    def _map_option(self, column: str, factor: object) -> str:
        return shlex.join(self._map_words({column: factor}))

    def _map_words(self, factors: Mapping[str, object]) -> list[str]:
        words = []
        for column, factor in factors.items():
            words += ["--map", f"{self._header_name(self._numbers[column])}={column}*{factor}"]
        return words

    def _set_factor(self, column: str, factor: int, reason: str) -> None:
        self.factors[column] = factor
        if factor != 1:
            self._reader.inferred[column] = f"multiplied by {factor:,}, {reason}"

    def _infer_factors(self, pairs: Sequence[tuple[int, int]]) -> tuple[int, int] | None:
        """Infer from the prices which of `pairs` must be applied to volume and amount, on top of the known factors."""
        if not self._numbers.keys() >= {"low", "high", *TRADED}:
            return None
        low, high, volume, amount = map(self._scaled_floats, ("low", "high", *TRADED))
        try:
            return units.infer_units(low, high, volume, amount, pairs)
        except ParseError as exc:
            options = " ".join(self._map_option(column, "N") for column in TRADED)
            hint = f"Split the file by unit, or give all rows one multiplier N with {options}; nothing was loaded."
            raise errors.SchemaMismatch("load", self._reader.sheet.name, f"volume: {exc}", hint) from None

    def _scaled_floats(self, column: str) -> Any:
        return self._reader.read_floats(self._numbers[column], self._lines, self._batch) * float(
            self.factors.get(column, 1)
        )

    def _header_name(self, field: ColumnInput) -> str:
        return self._reader.layout.header[field.positions[0]]

    def _unit_error(self, cause: str, columns: Sequence[str], advice: str = "") -> errors.SchemaMismatch:
        options = [self._map_option(column, "N") for column in columns]
        hint = f"Use {' '.join(options)}, where N is the multiplier, such as 1 or 10000{advice}; nothing was loaded."
        return errors.SchemaMismatch("load", self._reader.sheet.name, cause, hint)
