"""Determine the multiplier of each numeric column from, in order: `--map`, its header, the prices, a known source."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any

from tiering import errors
from tiering.ingest.files.plan import units, values
from tiering.ingest.files.plan.columns import ColumnInput
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.sources import PRICES
from tiering.ingest.files.platform_bars import has_row_units, with_row_units
from tiering.ingest.files.reading import TableReader

TRADED = ("volume", "amount")


def with_units(reader: TableReader, lines: Any, batch: Any) -> TableReader:
    """Set the multipliers, given the first rows. Raises SchemaMismatch if a unit is unknown or ambiguous."""
    if has_row_units(reader):
        return with_row_units(reader)
    scales = _Scales(reader, lines, batch)
    scales.from_headers()
    scales.from_prices()
    scales.from_conventions()
    inputs = tuple(replace(field, factor=scales.factors.get(field.column)) for field in reader.matched.inputs)
    return replace(reader, matched=replace(reader.matched, inputs=inputs))


class _Scales:
    """The multipliers that are known so far, and what the first rows show."""

    def __init__(self, reader: TableReader, lines: Any, batch: Any) -> None:
        self._reader, self._lines, self._batch = reader, lines, batch
        self._numbers = {
            field.column: field
            for field in reader.matched.inputs
            if field.positions and values.is_number(field.pg_type)
        }
        self.factors: dict[str, int | Decimal] = {
            field.column: field.factor for field in reader.matched.inputs if field.factor
        }
        names = reader.read_names(lines, batch, values.ParseProblems())[0]
        markets, symbols = (
            names[n].drop_null().unique().to_pylist() if n in names else [] for n in ("market", "symbol")
        )
        self._is_chinese = markets == ["CN"]
        self._contract = next(filter(units.has_other_lots, symbols), "") if self._is_chinese else ""
        self._are_stocks = self._is_chinese and all(map(units.is_stock, symbols))

    def from_headers(self) -> None:
        """Apply the units in the header. The size of a lot must be China's or be shown by the prices."""
        in_lots = None
        for column, field in self._numbers.items():
            if column in self.factors or not field.unit or (field.unit == "%" and column not in (*PRICES, *TRADED)):
                continue
            unit = units.parse_unit(field.unit)
            if unit is None or (unit.is_lots and column != "volume"):
                raise self._unit_error(f"{self._header_name(field)} has an unknown unit: {field.unit}", [column])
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

    def from_prices(self) -> None:
        """Infer the units of Chinese volumes and amounts from their ratio, which is the average price."""
        unknown = [column for column in TRADED if column not in self.factors]
        if not self._is_chinese or self._contract or not unknown:
            return
        pairs = {
            "volume": [(factor, 1) for factor in units.VOLUME_FACTORS],
            "amount": [(1, factor) for factor in units.AMOUNT_FACTORS],
        }
        factors = self._infer_factors(pairs[unknown[0]] if len(unknown) == 1 else units.UNIT_PAIRS)
        if factors and factors[1] != 1 and len(unknown) == 2 and not self._are_stocks:
            cause = "the amounts are not in single yuan, and the prices show their unit only for stocks"
            raise self._unit_error(cause, TRADED)
        for column, factor in zip(TRADED, factors or (), strict=False):
            if column in unknown:
                self._set_factor(column, factor, "inferred from the prices")

    def from_conventions(self) -> None:
        """Apply the units of a known source, and refuse the columns whose unit is still in doubt."""
        source, layout = self._reader.matched.source, self._reader.layout
        unknown = [column for column in self._numbers if column not in self.factors and column not in PRICES]
        if unknown and (title_unit := units.unit_in_title(layout.title)):
            cause = f"the title says «{title_unit}», but not for which columns"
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
                cause = f"{name} could be in shares or in lots of 100, and the amounts are missing or inconclusive"
                hint = (
                    f"Use --map '{name}=volume*100' for lots or --map '{name}=volume*1' for shares; nothing was loaded."
                )
                raise errors.SchemaMismatch("load", self._reader.sheet.name, cause, hint)
            if not self._contract:
                self._reader.inferred["volume"] = f"taken as shares; for lots, use --map '{name}=volume*100'"

    def _set_factor(self, column: str, factor: int, reason: str) -> None:
        self.factors[column] = factor
        if factor != 1:
            self._reader.inferred[column] = f"multiplied by {factor:,}, {reason}"

    def _infer_factors(self, pairs: Sequence[tuple[int, int]]) -> tuple[int, int] | None:
        """Return the further multipliers of volume and amount that the prices show."""
        if not self._numbers.keys() >= {"low", "high", *TRADED}:
            return None
        low, high, volume, amount = map(self._scaled_floats, ("low", "high", *TRADED))
        try:
            return units.infer_units(low, high, volume, amount, pairs)
        except ParseError as exc:
            hint = "Split the file by unit, or set the unit with --map volume='volume*100'; nothing was loaded."
            raise errors.SchemaMismatch("load", self._reader.sheet.name, f"volume: {exc}", hint) from None

    def _scaled_floats(self, column: str) -> Any:
        return self._reader.read_floats(self._numbers[column], self._lines, self._batch) * float(
            self.factors.get(column, 1)
        )

    def _header_name(self, field: ColumnInput) -> str:
        return self._reader.layout.header[field.positions[0]]

    def _unit_error(self, cause: str, columns: Sequence[str], advice: str = "") -> errors.SchemaMismatch:
        options = [f"--map '{self._header_name(self._numbers[column])}={column}*N'" for column in columns]
        hint = f"Use {' '.join(options)}, where N is the multiplier, such as 1 or 10000{advice}; nothing was loaded."
        return errors.SchemaMismatch("load", self._reader.sheet.name, cause, hint)
