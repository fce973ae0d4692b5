"""Map a file's columns to a table's by name, alias and the user's options, and determine their units."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from tiering.errors import BadArgument, SchemaMismatch
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.sources import ALIASES, DATES, EXTRAS, KINDS, SOURCES, TIMES, UNITS, Source

Described = Sequence[tuple[str, str, bool]]
"""The name, type and NOT NULL flag of each column of a table."""


@dataclass(frozen=True, slots=True)
class ColumnOptions:
    """The user's options for mapping columns.

    Attributes:
        constants: table column → its value in every row (`--set`).
        maps: file column → table column, optionally with a multiplier such as `*100` (`--map`).
        kind: one of `KINDS`; if empty, the source is recognised by its columns.
        hints: table column → a fallback value from the file's title or name.
    """

    constants: Mapping[str, str]
    maps: Mapping[str, str] = field(default_factory=dict)
    ignored: Collection[str] = ()
    kind: str = ""
    hints: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Input:
    """The origin of one table column.

    Attributes:
        positions: the zero-based file columns: none for a constant, two for a separate date and time.
        origin: the origin as shown to the user.
        constant: the value of every row.
        factor: the multiplier that converts the file's unit to the table's; None if not yet known.
    """

    column: str
    pg_type: str
    positions: tuple[int, ...]
    origin: str
    constant: str | None = None
    factor: int | None = None


@dataclass(frozen=True, slots=True)
class Matched:
    """A column mapping: the table columns that a file fills, and the file columns that are unused."""

    inputs: tuple[Input, ...]
    left_out: tuple[str, ...]
    source: Source | None

    def of(self, column: str) -> Input | None:
        """Return the origin of a table column, or None if the file does not fill it."""
        return next((one for one in self.inputs if one.column == column), None)


def normalise_header(name: str) -> str:
    """Normalise a header such as `1. open`, `<OPEN>` or `开盘价(元)`: lower case, no punctuation, numbering or unit."""
    text = unicodedata.normalize("NFKC", name).strip("\ufeff \t'\"").lower()
    text = re.sub(r"^\d+\.\s*|[(\[].*?[)\]]$", "", text) or text
    return re.sub(r"[\s_.<>/-]", "", text)


def is_figure(cell: str) -> bool:
    """Return whether a cell resembles a number, amount, date or time: `-1,5`, `USD 3`, `09:30`."""
    return re.match(r"\W*([A-Z]{1,3}\W*)?\d", cell) is not None


def unit_in(name: str) -> int | None:
    """Return the multiplier for a unit in brackets after a column name: 100 for `成交量(手)`, which is in lots."""
    found = re.search(r"[(\[]([^()\[\]]+)[)\]]\s*$", unicodedata.normalize("NFKC", name))
    return UNITS.get(found[1].strip().lower()) if found else None


def recognise(header: Sequence[str], kind: str = "") -> Source | None:
    """Return the source named by `kind`, or else recognised by its columns. Raises BadArgument for an unknown kind."""
    there = {normalise_header(name) for name in header}
    by_signature = [source for source in SOURCES if source.signature and there.issuperset(source.signature)]
    if not kind:
        return by_signature[0] if by_signature else None
    named = [source for source in SOURCES if source.name == kind.lower()]
    if not named:
        raise BadArgument("read --source-kind", repr(kind), "unknown source", f"Use one of {', '.join(KINDS)}.")
    return next((source for source in by_signature if source in named), named[0])


def match(
    header: Sequence[str],
    table: Described,
    options: ColumnOptions,
    subject: str,
    dataset: str,
    rows: Sequence[Sequence[str]] = (),
) -> Matched:
    """Map columns. The user's options take precedence over exact names, and exact names over aliases.

    If the file has complete bars, an unknown column is ignored when it contains only text in the first `rows`.

    Raises:
        SchemaMismatch: columns are unknown, duplicated or missing.
        BadArgument: --map or --ignore names a column that does not exist.
    """
    types = {name: pg_type for name, pg_type, _ in table}
    source = recognise(header, options.kind)
    inputs, left_out = _from_options(header, types, options)
    for position, name in enumerate(header):
        column = next((c for c in types if c.lower() == name.strip("\ufeff \t").lower()), None)
        if column and column not in inputs and position not in left_out and not _is_used(position, inputs):
            inputs[column] = Input(column, types[column], (position,), name)
    is_bars = "close" in types
    own = [name.strip("\ufeff \t").lower() for name in header]
    duplicated = [name for name, lower in zip(header, own, strict=True) if lower and own.count(lower) > 1]
    duplicated += [column for column in options.constants if column in inputs]
    free = [n for n in range(len(header)) if n not in left_out and not _is_used(n, inputs)]
    for column, pg_type in types.items():
        if column not in inputs and column not in options.constants and (found := _alias(column, header, free, source)):
            inputs[column] = Input(column, pg_type, found, " + ".join(header[n] or "(no name)" for n in found))
            free = [n for n in free if n not in found]
    known = {alias for column in types for alias in (column, *ALIASES.get(column, ()))} | (EXTRAS if is_bars else set())
    unrecognised = [n for n in free if normalise_header(header[n]) not in known]
    explicit = {column: (value, "--set") for column, value in options.constants.items()}
    for column, (value, origin) in (_implied(source, options, types) | explicit).items():
        if column in types and (column in explicit or column not in inputs):
            inputs[column] = Input(column, types[column], (), origin, constant=value)
    missing = [name for name, _, required in table if required and name not in inputs]
    if "close" in inputs and not missing:
        unrecognised = [n for n in unrecognised if not _are_words([cell for row in rows for cell in row[n : n + 1]])]
    unknown = [header[n] for n in unrecognised] + sorted(options.constants.keys() - types)
    _refuse(subject, dataset, table, {"unknown": unknown, "duplicate": duplicated, "missing": missing})
    ordered = tuple(_with_header_unit(inputs[name], header) for name in types if name in inputs)
    return Matched(ordered, tuple(header[n] for n in (*left_out, *free) if header[n].strip()), source)


def _are_words(cells: Sequence[str]) -> bool:
    return any(cells) and not any(map(is_figure, cells))


def _from_options(
    header: Sequence[str], types: Mapping[str, str], options: ColumnOptions
) -> tuple[dict[str, Input], list[int]]:
    inputs = {}
    for name, target in options.maps.items():
        column, _, times = target.partition("*")
        if column not in types or (times and not times.isdecimal()):
            cause = "unknown target column" if column not in types else "the multiplier is not a whole number"
            hint = f"Write --map FILE_COLUMN=COLUMN, and append *100 for lots. The columns are {', '.join(types)}."
            raise BadArgument("read --map", f"{name}={target}", cause, hint)
        position, factor = _position(header, name, "--map"), int(times) if times else None
        inputs[column] = Input(column, types[column], (position,), f"{name} (--map)", factor=factor)
    return inputs, [_position(header, name, "--ignore") for name in options.ignored]


def _position(header: Sequence[str], name: str, option: str) -> int:
    for normalise in (str.strip, normalise_header):
        wanted, names = normalise(name), [*map(normalise, header)]
        if wanted in names:
            return names.index(wanted)
    raise BadArgument(f"read {option}", repr(name), "the file has no such column", f"It has {', '.join(header)}.")


def _is_used(position: int, inputs: Mapping[str, Input]) -> bool:
    return any(position in one.positions for one in inputs.values())


def _alias(column: str, header: Sequence[str], free: Sequence[int], source: Source | None) -> tuple[int, ...]:
    """Find the best unused file column that is an alias of `column`. For `ts`, this can be a date and a time."""
    places: dict[str, int] = {}
    for n in free:
        places.setdefault(normalise_header(header[n]), n)
    special = [name for name, target in (source.columns if source else {}).items() if target == column]
    names = [name for name in (*special, column, *ALIASES.get(column, ())) if name in places]
    if column == "ts":
        day = next((name for name in DATES[:8] if name in places), None)
        hour = next((name for name in TIMES if name in places and name != day), None)
        if day and hour:
            return places[day], places[hour]
        if not names:
            names = [name for name in ("", "index", "indexlevel0", "unnamed:0") if name in places]
    return (places[names[0]],) if names else ()


def _implied(source: Source | None, options: ColumnOptions, types: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return the constants implied by the source, title or file name, each with its origin."""
    if "close" not in types:
        return {}
    implied = {column: (value, "title or file name") for column, value in options.hints.items()}
    if source and source.name != "plain":
        implied["source"] = source.name, f"{source.name} format"
        if source.market:
            implied["market"] = source.market, f"{source.name} format"
    return implied


def _with_header_unit(one: Input, header: Sequence[str]) -> Input:
    """Take the multiplier of a volume or amount from the unit in its header, if there is one."""
    if one.factor is not None or one.column not in ("volume", "amount") or not one.positions:
        return one
    return replace(one, factor=unit_in(header[one.positions[0]]))


def _refuse(subject: str, dataset: str, table: Described, problems: Mapping[str, Sequence[str]]) -> None:
    remedies = {
        "unknown": "Use --map NAME=COLUMN or --ignore NAME",
        "duplicate": "Drop one with --ignore NAME",
        "missing": "Supply a constant with --set COLUMN=VALUE",
    }
    for problem, names in problems.items():
        if shown := [name or "(no name)" for name in dict.fromkeys(names)]:
            more = f" and {len(shown) - 20} more" if len(shown) > 20 else ""
            cause = f"{problem} {'column' if len(shown) == 1 else 'columns'}: {', '.join(shown[:20])}{more}"
            hint = f"{remedies[problem]}. The columns of {dataset} are {', '.join(name for name, _, _ in table)}."
            raise SchemaMismatch("load", subject, cause, hint)


# -- inferring units from prices --------------------------------------------------------------------------------

UNIT_PAIRS = ((1, 1), (100, 1), (100, 1_000), (1, 1_000), (1, 10_000), (100, 10_000))
"""The possible multipliers of volume and amount. Each pair has a distinct ratio."""

SURE, NOTABLE = 0.9, 0.1
SLACK = 0.005
"""The tolerance for amounts that were rounded to thousands."""


def infer_units(low: Any, high: Any, volume: Any, amount: Any) -> tuple[int, int] | None:
    """Infer the multipliers of volume and amount from float arrays: the average price must lie between low and high.

    Return None if that is inconclusive, as for adjusted prices, which differ from the prices paid.

    Raises:
        ParseError: the file mixes units.
    """
    with np.errstate(all="ignore"):
        known = (volume > 0) & (amount > 0) & (low > 0) & (high >= low)
        if not known.any():
            return None
        price = amount[known] / volume[known]
        shares = {}
        for lots, money in UNIT_PAIRS:
            mean = price * money / lots
            fits = (mean >= low[known] * (1 - SLACK)) & (mean <= high[known] * (1 + SLACK))
            shares[lots, money] = float(fits.mean())
    first, second = sorted(shares, key=lambda pair: shares[pair], reverse=True)[:2]
    if shares[first] >= SURE:
        return first
    if shares[second] >= NOTABLE and shares[first] + shares[second] >= SURE:
        mixed = [f"{shares[pair]:.0%} of the rows have {_describe_units(pair)}" for pair in (first, second)]
        raise ParseError(f"mixed units: {', but '.join(mixed)}")
    return None


def _describe_units(units: tuple[int, int]) -> str:
    lots, money = units
    return f"volume in {'lots of 100' if lots == 100 else 'shares'} and amount in units of {money:,}"
