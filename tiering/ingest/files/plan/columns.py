"""Match the columns of an imported file to the columns of the target table, by name, alias or the user's options."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from difflib import get_close_matches

from tiering.errors import BadArgument, SchemaMismatch
from tiering.ingest.files.plan.numbers import MISSING
from tiering.ingest.files.plan.sources import (
    ALIASES,
    DATES,
    EXTRAS,
    INDEX_NAMES,
    INDICATOR,
    KINDS,
    LAST_PRICES,
    PRICES,
    SIMILAR,
    SOURCES,
    TIMES,
    TRADED,
    SourceFormat,
)
from tiering.ingest.files.plan.timeframes import DAY, seconds_of
from tiering.ingest.files.plan.units import BRACKETS, parse_unit, trailing_unit
from tiering.ingest.files.plan.values import is_number

NO_NAME = "(no name)"
OTHERS = "*"
"""The value of `--ignore` that stands for all file columns which the dataset does not have."""

RAW = "raw"
"""The name of the JSON column that receives the file's columns that match no table column."""

_CUT = re.compile(r"[_. :]")
_NO_SYMBOLS = ("adj", "adjusted", "pre", "prev", "previous", "next", "interest", "int", "time", "date", "price")
_OF_BARS = {alias for column in (*PRICES, "volume") for alias in (column, *ALIASES[column]) if len(alias) > 1}
_ROW_NUMBERS = (*INDEX_NAMES, "序号")
_NO_INDICATORS = {*_OF_BARS, *_ROW_NUMBERS, *DATES, *ALIASES["symbol"], "amount", *ALIASES["amount"], "adjclose"}

TableColumns = Sequence[tuple[str, str, bool]]
"""The name, type and NOT NULL flag of each column of a table."""


@dataclass(frozen=True, slots=True)
class ColumnOptions:
    """The user's options for mapping the columns of an imported file to the columns of a table.

    Attributes:
        constants: Maps a table column to the value that it has in every row (`--set`).
        maps: Maps a file column to a table column, optionally with a multiplier such as `*100` (`--map`).
        kind: The file's vendor format, one of `KINDS`. If empty, the format is recognized by its columns.
        hints: Maps a table column to a fallback value taken from the file's title or name.
        header: Names for the file's columns (`--header`).
        sheets: The worksheets or archive members to load (`--sheet`). If empty, all are loaded.
        skipped_rows: The number of lines to skip before looking for the header (`--skip-rows`).
        checks_amounts: Whether to refuse price bars whose amount and volume do not fit their prices.
        year_end: The month and day on which a fiscal year ends (`--year-end`).
        text_format: "csv" or "json" (`--format`). If empty, the first character of a text file decides.
        found: Maps a table column to the positions of the file columns that have a vendor's name for that column.
    """

    constants: Mapping[str, str]
    maps: Mapping[str, str] = field(default_factory=dict)
    ignored: Collection[str] = ()
    kind: str = ""
    hints: Mapping[str, str] = field(default_factory=dict)
    header: Sequence[str] = ()
    sheets: Sequence[str] = ()
    skipped_rows: int = 0
    checks_amounts: bool = True
    year_end: str = ""
    found: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    text_format: str = ""


@dataclass(frozen=True, slots=True)
class ColumnInput:
    """Says where one table column gets its values: from columns of the file, or from a constant.

    Attributes:
        positions: the zero-based positions of the file columns. There are none for a constant, and two for a separate
            date and time.
        origin: a description, for the user, of where the values come from.
        constant: the value for every row, if the column is a constant.
        factor: the multiplier that converts the file's unit to the table's; None if not yet known.
        unit: the unit as written in the header.
    """

    column: str
    pg_type: str
    positions: tuple[int, ...]
    origin: str
    constant: str | None = None
    factor: int | Decimal | None = None
    unit: str = ""


@dataclass(frozen=True, slots=True)
class ColumnMapping:
    """Says which table columns a file fills, and which of the file's columns are not used.

    Attributes:
        unfilled: The table columns that stay NULL, although the file has unrecognized columns that might be meant for
            them.
        missing: The required table columns for which the user must still give a constant value.
        further: The unmatched file columns that are stored together in the table's JSON column.
        indicators: The file columns with technical indicators. Each of their values becomes a row of its own.
    """

    inputs: tuple[ColumnInput, ...]
    left_out: tuple[str, ...]
    source: SourceFormat | None
    unfilled: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    further: tuple[ColumnInput, ...] = ()
    indicators: tuple[ColumnInput, ...] = ()

    def input_for(self, column: str) -> ColumnInput | None:
        """Return the file column or constant that fills a table column, or None if nothing fills it."""
        return next((item for item in self.inputs if item.column == column), None)


def normalise_header(name: str) -> str:
    """Normalise a header such as `1. open`, `<OPEN>` or `开盘价(元)`: lower case, no punctuation, numbering or unit."""
    text = unicodedata.normalize("NFKC", name).strip("\ufeff \t'\"").lower()
    text = re.sub(r"^\d+\.\s*", "", BRACKETS.sub("", text)) or text
    return re.sub(r"[\s_.<>/*-]", "", text)


def names_for(columns: Collection[str], options: ColumnOptions) -> set[str]:
    """Return all normalized header names that are recognized for these table columns, including aliases."""
    names = [name for name, target in options.maps.items() if target.partition("*")[0] in columns]
    names += [alias for column in columns for alias in (column, *ALIASES.get(column, ()))]
    return set(map(normalise_header, names))


def find_named(
    header: Sequence[str], aliases: Mapping[str, Sequence[str]], options: ColumnOptions
) -> dict[str, tuple[int, ...]]:
    """Find the header position of each table column in `aliases`, skipping columns that are set to a constant.

    A `--map` option takes precedence, then the column's own name, and then its first unused alias.
    """
    mapped = {
        target.partition("*")[0]: _column_position(header, name, "--map") for name, target in options.maps.items()
    }
    taken = {*mapped.values(), *_ignored_positions(header, options)}
    free: dict[str, int] = {}
    for position, name in enumerate(header):
        if position not in taken:
            free.setdefault(normalise_header(name), position)
    found: dict[str, tuple[int, ...]] = {}
    for column, names in aliases.items():
        present = [name for name in (normalise_header(column), *names) if name in free]
        if column in mapped:
            found[column] = (mapped[column],)
        elif present and column not in options.constants:
            found[column] = (free.pop(present[0]),)
    return found


def distinct_names(names: Sequence[str]) -> list[str]:
    """Make names unique by numbering the repeats: `Other`, `Other #2`."""
    counts = Counter[str]()
    distinct = []
    for name in names:
        counts[name] += 1
        distinct.append(name if counts[name] == 1 else f"{name} #{counts[name]}")
    return distinct


def is_figure(cell: str) -> bool:
    """Return whether a cell resembles a number, amount, date or time: `-1,5`, `USD 3`, `09:30`."""
    return re.match(r"\W*([A-Z]{1,3}\W*)?\d", cell) is not None


def without_symbol(header: Sequence[str]) -> tuple[list[str], str]:
    """Strip a prefix or suffix shared by all price headers, as in `AAPL.Open`, `Close_AAPL` or `('Close', 'AAPL')`.

    Return the new header, and the stripped word if it looks like a ticker symbol, or else an empty string.
    """
    parts: dict[int, tuple[str, str]] = {}
    for position, name in enumerate(header):
        pair = re.fullmatch(r"""\(['"](.*)['"], ['"](.*)['"]\)""", name)
        splits = [pair.groups()] if pair else [(name[: cut.start()], name[cut.end() :]) for cut in _CUT.finditer(name)]
        for part, other_part in (*splits, *(split[::-1] for split in splits)):
            if normalise_header(part) in _OF_BARS or (pair and not other_part):
                parts.setdefault(position, (part, other_part))
    prices = [(normalise_header(name), word) for name, word in parts.values() if word]
    words = {word for name, word in prices if name in (*PRICES, "last") and normalise_header(word) not in _NO_SYMBOLS}
    is_plain = any(normalise_header(name) in ("close", *ALIASES["close"]) for name in header)
    if is_plain or len(words) != 1:
        return list(header), ""
    (word,) = words
    is_symbol = re.fullmatch(r"\^?[A-Z0-9][A-Z0-9.=-]*", word) and word not in ("PX", "BID", "ASK", "MID", "RAW")
    if not is_symbol and sum(part == word for _, part in prices) < len(PRICES):
        return list(header), ""
    short_names = {position: name for position, (name, part) in parts.items() if part in (word, "")}
    return [short_names.get(position, name) for position, name in enumerate(header)], word if is_symbol else ""


def recognise_source(header: Sequence[str], kind: str = "") -> SourceFormat | None:
    """Return the vendor format called `kind` or, if `kind` is empty, the format whose columns match the header.

    Return None if no format matches. Raises BadArgument for an unknown `kind`.
    """
    columns = {normalise_header(name) for name in header}
    by_signature = [source for source in SOURCES if source.signature and columns.issuperset(source.signature)]
    if not kind:
        return by_signature[0] if by_signature else None
    by_name = [source for source in SOURCES if source.name == kind.lower()]
    if not by_name:
        raise BadArgument(
            "read --source-kind", repr(kind), "this data vendor is unknown", f"Use one of {', '.join(KINDS)}."
        )
    return next((source for source in by_signature if source in by_name), by_name[0])


def match_columns(
    header: Sequence[str],
    table: TableColumns,
    options: ColumnOptions,
    subject: str,
    dataset: str,
    rows: Sequence[Sequence[str]] = (),
) -> ColumnMapping:
    """Map a file's header to a table's columns, by the user's options, then exact names, then aliases.

    In files of price bars, unknown columns are ignored once the price columns are identified; see `_doubtful_columns`.
    `rows` are the file's first rows.

    Raises:
        SchemaMismatch: columns are unknown or duplicated, or a column that cannot be filled with a constant is missing.
        BadArgument: --map or --ignore names a column that does not exist.
    """
    types = {name: pg_type for name, pg_type, _ in table}
    is_bars = "close" in types
    names, symbol = without_symbol(header) if is_bars else (list(header), "")
    source = recognise_source(names, options.kind)
    inputs, left_out = _inputs_from_options(header, types, options)
    free = [n for n in range(len(header)) if n not in left_out and not _is_used(n, inputs)]
    lower_names = {n: names[n].strip("\ufeff \t").lower() for n in free}
    for position in free:
        column = next((column for column in types if column.lower() == lower_names[position]), None)
        if column and column not in inputs:
            inputs[column] = ColumnInput(column, types[column], (position,), header[position])
    duplicated = [column for column in options.constants if column in inputs]
    for column, pg_type in types.items():
        free = [n for n in free if not _is_used(n, inputs)]
        if column not in inputs and column not in options.constants:
            if positions := _find_positions(column, names, free, source, options):
                inputs[column] = ColumnInput(
                    column, pg_type, positions, " + ".join(header[n] or NO_NAME for n in positions)
                )
            elif is_number(pg_type) and column not in PRICES and (suffixed := _find_unit_suffix(column, names, free)):
                inputs[column] = ColumnInput(column, pg_type, (suffixed[0],), header[suffixed[0]], unit=suffixed[1])
    free = [n for n in free if not _is_used(n, inputs)]
    used = {lower_names[n] for n in lower_names if n not in free and lower_names[n]}
    duplicated += [header[n] for n in free if lower_names[n] in used]
    known_names = {normalise_header(alias) for column in types for alias in (column, *ALIASES.get(column, ()))}
    unrecognised = [n for n in free if normalise_header(names[n]) not in known_names | (EXTRAS if is_bars else set())]
    unrecognised = [n for n in unrecognised if names[n] or _has_values(rows, n)]  # a trailing comma adds neither
    explicit = {column: (value, "--set") for column, value in options.constants.items()}
    for column, (value, origin) in (_implied_constants(source, options, types, symbol) | explicit).items():
        if column in types and (column in explicit or column not in inputs):
            inputs[column] = ColumnInput(column, types[column], (), origin, constant=value)
    indicators = _take_indicators(header, rows, free, types, inputs)
    if indicators or OTHERS in options.ignored:
        unrecognised = []
    further = _take_further(header, free, types, inputs) if unrecognised and not is_bars else ()
    if further or options.found:
        unrecognised = [n for n in unrecognised if not further and normalise_header(names[n]) not in _ROW_NUMBERS]
    kept = {item.positions[0] for item in (*indicators, *further)}
    missing = [name for name, _, required in table if required and name not in inputs]
    unfilled = tuple(name for name in types if name not in inputs)
    doubtful = _doubtful_columns(unrecognised, names, rows, inputs, unfilled) if is_bars else unrecognised
    unknown = [header[n] for n in doubtful]
    skipped = [header[n] for n in unrecognised if n not in doubtful]
    if misspelt := sorted(options.constants.keys() - types):
        hint = f"Correct --set. The columns of {dataset} are {', '.join(types)}."
        raise SchemaMismatch("load", subject, f"--set refers to an unknown column: {', '.join(misspelt)}", hint)
    varying = [name for name in missing if _differs_by_row(name, types[name])]
    problems = {"unknown": unknown, "duplicate": duplicated, "missing": missing if varying else []}
    _refuse_column_problems(subject, dataset, table, problems, skipped)
    ordered = tuple(_with_header_unit(inputs[name], header) for name in types if name in inputs)
    unused_names = tuple(header[n] for n in (*left_out, *free) if header[n].strip() and n not in kept)
    return ColumnMapping(
        ordered, unused_names, source, unfilled if skipped else (), tuple(missing), further, indicators
    )


def _differs_by_row(column: str, pg_type: str) -> bool:
    """Return whether a column must vary by row, like a time or an ID, so that a constant cannot fill it."""
    return pg_type not in ("text", "date") or column == "id" or column.endswith("_id")


def _take_indicators(
    header: Sequence[str],
    rows: Sequence[Sequence[str]],
    free: Sequence[int],
    types: Mapping[str, str],
    inputs: dict[str, ColumnInput],
) -> tuple[ColumnInput, ...]:
    """Return the indicator columns of a file that has one column per technical indicator.

    If there are any, add the table columns `indicator` and `value` to `inputs`.
    """
    if not types.keys() - inputs.keys() >= {"indicator", "value"}:
        return ()
    indicators = []
    for position in free:
        cells = [row[position] for row in rows if row[position].strip().lower() not in (*MISSING, "inf", "-inf")]
        if normalise_header(header[position]) not in _NO_INDICATORS and not _are_words(cells):
            indicators.append(ColumnInput(header[position], types["value"], (position,), header[position]))
    if indicators:
        inputs["indicator"] = ColumnInput("indicator", types["indicator"], (), "header", constant="")
        inputs["value"] = ColumnInput("value", types["value"], (), "a column per indicator", constant="0")
    return tuple(indicators)


def _take_further(
    header: Sequence[str], free: Sequence[int], types: Mapping[str, str], inputs: dict[str, ColumnInput]
) -> tuple[ColumnInput, ...]:
    """Return the unmatched file columns, which are stored together in the table's JSON column. Add that column to
    `inputs`.

    Row numbers are excluded, because they would make the next download conflict with the stored rows.
    """
    if types.get(RAW) not in ("json", "jsonb") or RAW in inputs:
        return ()
    names = distinct_names(header)
    positions = [n for n in free if normalise_header(header[n]) not in _ROW_NUMBERS]
    if positions:
        inputs[RAW] = ColumnInput(RAW, types[RAW], (), "further columns", constant="{}")
    return tuple(ColumnInput(names[n], "text", (n,), header[n]) for n in positions)


def _doubtful_columns(
    unknown: Sequence[int],
    names: Sequence[str],
    rows: Sequence[Sequence[str]],
    inputs: Mapping[str, ColumnInput],
    unfilled: Sequence[str],
) -> list[int]:
    """Return the positions of unknown columns in a file of bars that might hold data for an unfilled table column.

    Text and indicator columns are never included. Other numeric columns are included if a price is missing, or if their
    name resembles a missing column.
    """
    if "close" not in inputs:
        return list(unknown)

    def cells(position: int) -> list[str]:
        return [cell for row in rows for cell in row[position : position + 1] if cell]

    missing_columns = list(unfilled)
    if any(normalise_header(names[n]) in LAST_PRICES for n in inputs["close"].positions):
        missing_columns.append("close")
    time = inputs["ts"].positions if "ts" in inputs else ()
    lacks_time = len(time) == 1 and not any(":" in cell or len(cell) > 10 for cell in cells(time[0]))
    if lacks_time and (seconds_of(inputs["timeframe"].constant or "") or 0 if "timeframe" in inputs else 0) < DAY:
        missing_columns.append("ts")
    has_prices = not set(PRICES) & set(unfilled)
    doubtful = []
    for position in unknown:
        if _are_words(cells(position)) or re.search(INDICATOR, names[position].lower()):
            continue
        is_time = "ts" in missing_columns and any(re.match(r"\d{1,2}:\d\d", cell) for cell in cells(position))
        if not has_prices or is_time or any(_resembles_column(names[position], column) for column in missing_columns):
            doubtful.append(position)
    return doubtful


def _resembles_column(name: str, column: str) -> bool:
    normalised = normalise_header(name)
    aliases = [alias for alias in (column, *ALIASES.get(column, ())) if len(alias) > 2]
    return bool(
        re.search(SIMILAR.get(column, re.escape(column)), normalised) or get_close_matches(normalised, aliases, 1, 0.75)
    )


def _are_words(cells: Sequence[str]) -> bool:
    return any(cells) and not any(map(is_figure, cells))


def _inputs_from_options(
    header: Sequence[str], types: Mapping[str, str], options: ColumnOptions
) -> tuple[dict[str, ColumnInput], list[int]]:
    inputs = {}
    for name, target in options.maps.items():
        column, _, times = target.partition("*")
        if column not in types or (times and not re.fullmatch(r"(?=.*[1-9])[0-9]+(\.[0-9]+)?", times)):
            cause = (
                "the target column does not exist" if column not in types else "the multiplier is not a positive number"
            )
            hint = (
                "Write --map FILE_COLUMN=COLUMN. To multiply the values, append a factor such as *100. The columns "
                f"are {', '.join(types)}."
            )
            raise BadArgument("read --map", f"{name}={target}", cause, hint)
        position = _column_position(header, name, "--map")
        factor = Decimal(times) if times else None
        is_scaled = is_number(types[column]) and not trailing_unit(column, is_traded=True)
        is_traded = column in TRADED and "close" in types  # in accounts, `amount_cr` is a credit
        unit = trailing_unit(header[position], is_traded=is_traded) if is_scaled else ""
        inputs[column] = ColumnInput(column, types[column], (position,), f"{name} (--map)", factor=factor, unit=unit)
    return inputs, _ignored_positions(header, options)


def _ignored_positions(header: Sequence[str], options: ColumnOptions) -> list[int]:
    positions = [
        _column_position(header, name, "--ignore") for name in options.ignored if name not in (NO_NAME, OTHERS)
    ]
    if options.header or NO_NAME in options.ignored:
        positions += [position for position, name in enumerate(header) if not name]
    return positions


def split_ignored(header: Sequence[str], ignored: Collection[str]) -> list[str]:
    """Split comma-separated `--ignore` values into names, unless a value is itself the name of a column."""
    known = set(map(normalise_header, header))
    names = []
    for text in ignored:
        names += [text] if normalise_header(text) in known else text.split(",")
    return names


def _column_position(header: Sequence[str], name: str, option: str) -> int:
    for normalise in (str.strip, normalise_header):
        target = normalise(name)
        names = [*map(normalise, header)]
        if target in names:
            return names.index(target)
    raise BadArgument(
        f"read {option}",
        repr(name),
        "the file has no such column",
        f"Use one of the file's columns: {', '.join(header)}.",
    )


def _is_used(position: int, inputs: Mapping[str, ColumnInput]) -> bool:
    return any(position in item.positions for item in inputs.values())


def _find_positions(
    column: str, header: Sequence[str], free: Sequence[int], source: SourceFormat | None, options: ColumnOptions
) -> tuple[int, ...]:
    """Return the positions of the file columns that supply a table column.

    A vendor's name is preferred to a generic alias, unless the alias adds a time of day to the same date.
    """
    found = options.found.get(column, ())
    aliased = _find_alias(column, header, free, source)
    return aliased if set(found) <= set(aliased) else found


def _find_alias(
    column: str, header: Sequence[str], free: Sequence[int], source: SourceFormat | None
) -> tuple[int, ...]:
    """Find the best unused file column that is an alias of `column`. For `ts`, this can be a date and a time."""
    positions: dict[str, int] = {}
    for n in free:
        positions.setdefault(normalise_header(header[n]), n)
    special = [name for name, target in (source.columns if source else {}).items() if target == column]
    names = [name for name in (*special, normalise_header(column), *ALIASES.get(column, ())) if name in positions]
    if column == "ts":
        day = next((name for name in DATES[:8] if name in positions), None)
        hour = next((name for name in TIMES if name in positions and name != day), None)
        if day and hour:
            return positions[day], positions[hour]
        if not names:
            names = [name for name in INDEX_NAMES if name in positions]
    return (positions[names[0]],) if names else ()


def _find_unit_suffix(column: str, header: Sequence[str], free: Sequence[int]) -> tuple[int, str] | None:
    """Find the one file column that is `column` followed by a unit without brackets: `成交额/万元`, `Volume 000s`."""
    units = {}
    for position in free:
        name = unicodedata.normalize("NFKC", header[position])
        for cut in range(2, len(name)):
            unit = name[cut:].strip("/_- ")
            is_named = normalise_header(name[:cut]) in (normalise_header(column), *ALIASES.get(column, ()))
            if is_named and unit and not re.fullmatch(r"[a-zA-Z]|[1-9]\d*", unit) and parse_unit(unit):
                units[position] = unit
    return units.popitem() if len(units) == 1 else None


def _implied_constants(
    source: SourceFormat | None, options: ColumnOptions, types: Mapping[str, str], symbol: str
) -> dict[str, tuple[str, str]]:
    """Return the constants implied by the source, header, title or file name, each with its origin."""
    if "close" not in types:
        return {}
    implied = {column: (value, "title or file name") for column, value in options.hints.items()}
    implied |= {"symbol": (symbol, "header")} if symbol else {}
    if source and source.name != "plain":
        implied["source"] = source.name, f"{source.name} format"
        if source.market:
            implied["market"] = source.market, f"{source.name} format"
    return implied


def _with_header_unit(item: ColumnInput, header: Sequence[str]) -> ColumnInput:
    """Return a numeric column's input with the bracketed text from its header added to `unit`."""
    name = (
        unicodedata.normalize("NFKC", header[item.positions[0]]) if item.positions and is_number(item.pg_type) else ""
    )
    is_bracketed = not BRACKETS.sub("", name).strip() or name == item.column
    return item if is_bracketed else replace(item, unit="; ".join(filter(None, (item.unit, *BRACKETS.findall(name)))))


def _refuse_column_problems(
    subject: str, dataset: str, table: TableColumns, problems: Mapping[str, Sequence[str]], skipped: Sequence[str]
) -> None:
    remedies = {
        "unknown": (
            "The table has no column of that name. Use --map NAME=COLUMN to load such a column, or --ignore NAME "
            "('*' for all) to leave its values out. If the header is further down, --skip-rows N leaves out the N "
            "lines above it"
        ),
        "duplicate": "Use --ignore NAME to leave out the values of the file's first column of that name",
        "missing": "Use --map NAME=COLUMN"
        + (f" for one of {', '.join(skipped[:20])}" if skipped else "")
        + (
            ", or add the column to the file. If all rows have the same value, you can use --set COLUMN=VALUE, "
            "but not for a time or an ID"
        ),
    }
    for problem, names in problems.items():
        if labels := [name or NO_NAME for name in dict.fromkeys(names)]:
            suffix = f" and {len(labels) - 20} more" if len(labels) > 20 else ""
            cause = f"{problem} {'column' if len(labels) == 1 else 'columns'}: {', '.join(labels[:20])}{suffix}"
            hint = f"{remedies[problem]}. The columns of {dataset} are {', '.join(name for name, _, _ in table)}."
            raise SchemaMismatch("load", subject, cause, hint)


def _has_values(rows: Sequence[Sequence[str]], position: int) -> bool:
    return any(row[position] for row in rows if position < len(row))
