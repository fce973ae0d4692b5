"""Match a file's columns to a table's: by their own names, by those of known sources, and as the person says."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tiering.errors import BadArgument, SchemaMismatch
from tiering.ingest.files.plan.sources import ALIASES, DATES, EXTRAS, KINDS, SOURCES, TIMES, UNITS, Source

Described = Sequence[tuple[str, str, bool]]
"""A table's columns: name, type, NOT NULL."""


@dataclass(frozen=True, slots=True)
class Wishes:
    """What a person settles about files.

    Attributes:
        constants: column of the table → its value in every row.
        maps: column of the file → column of the table, with `*100` behind it where a value counts for more.
        kind: a name of `KINDS`; empty: the file's columns tell.
        hints: column of the table → what title or name of the file say, where its columns say nothing.
    """

    constants: Mapping[str, str]
    maps: Mapping[str, str] = field(default_factory=dict)
    ignored: Collection[str] = ()
    kind: str = ""
    hints: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Input:
    """Where a column of the table comes from.

    Attributes:
        column, pg_type: of the table.
        positions: of the file's columns, from 0; two are a date and its time; none: a constant.
        told_by: in words, for the person.
        constant: the value of every row.
        factor: how many of ours a value of the file is; None: not settled.
    """

    column: str
    pg_type: str
    positions: tuple[int, ...]
    told_by: str
    constant: str | None = None
    factor: int | None = None


@dataclass(frozen=True, slots=True)
class Matched:
    """The table's columns that a file fills, and the file's that fill none."""

    inputs: tuple[Input, ...]
    left_out: tuple[str, ...]
    source: Source | None

    def of(self, column: str) -> Input | None:
        """Find a column's input."""
        return next((one for one in self.inputs if one.column == column), None)


def plain_header(name: str) -> str:
    """Write a column's name without capitals, blanks, signs, numbering and unit: `1. open`, `<OPEN>`, `开盘价(元)`."""
    text = unicodedata.normalize("NFKC", name).strip("\ufeff \t'\"").lower()
    text = re.sub(r"^\d+\.\s*|[(\[].*?[)\]]$", "", text) or text
    return re.sub(r"[\s_.<>/-]", "", text)


def is_figure(cell: str) -> bool:
    """Tell whether a cell may be a number, a date or a time, perhaps behind a currency: `-1,5`, `USD 3`, `09:30`."""
    return re.match(r"\W*([A-Z]{1,3}\W*)?\d", cell) is not None


def unit_in(name: str) -> int | None:
    """Read the unit in brackets behind a column's name: `成交量(手)` is in lots of 100."""
    found = re.search(r"[(\[]([^()\[\]]+)[)\]]\s*$", unicodedata.normalize("NFKC", name))
    return UNITS.get(found[1].strip().lower()) if found else None


def recognise(header: Sequence[str], kind: str = "") -> Source | None:
    """Find the source that the columns give away, or the one that is said; BadArgument where there is none so named."""
    there = {plain_header(name) for name in header}
    by_marks = [source for source in SOURCES if source.marks and there.issuperset(source.marks)]
    if not kind:
        return by_marks[0] if by_marks else None
    said = [source for source in SOURCES if source.name == kind.lower()]
    if not said:
        raise BadArgument("read --source-kind", repr(kind), "no such source", f"One of {', '.join(KINDS)}.")
    return next((source for source in by_marks if source in said), said[0])


def match(
    header: Sequence[str],
    table: Described,
    wishes: Wishes,
    subject: str,
    dataset: str,
    rows: Sequence[Sequence[str]] = (),
) -> Matched:
    """Match columns; the person's word goes before the name, and a name before a source's.

    Beside complete bars, an unknown column is left out where the first `rows` have only words in it.

    Raises:
        SchemaMismatch: columns are unknown, there twice, or missing.
        BadArgument: --map or --ignore name a column that is not there.
    """
    types = {name: pg_type for name, pg_type, _ in table}
    source = recognise(header, wishes.kind)
    inputs, left_out = _by_word(header, types, wishes)
    for position, name in enumerate(header):
        column = next((c for c in types if c.lower() == name.strip("\ufeff \t").lower()), None)
        if column and column not in inputs and position not in left_out and not _is_used(position, inputs):
            inputs[column] = Input(column, types[column], (position,), name)
    is_bars = "close" in types
    own = [name.strip("\ufeff \t").lower() for name in header]
    doubled = [name for name, lower in zip(header, own, strict=True) if lower and own.count(lower) > 1]
    doubled += [column for column in wishes.constants if column in inputs]
    free = [n for n in range(len(header)) if n not in left_out and not _is_used(n, inputs)]
    for column, pg_type in types.items():
        if column not in inputs and column not in wishes.constants and (found := _alias(column, header, free, source)):
            inputs[column] = Input(column, pg_type, found, " + ".join(header[n] or "(no name)" for n in found))
            free = [n for n in free if n not in found]
    known = {alias for column in types for alias in (column, *ALIASES.get(column, ()))} | (EXTRAS if is_bars else set())
    strange = [n for n in free if plain_header(header[n]) not in known]
    told = {column: (value, "--set") for column, value in wishes.constants.items()}
    for column, (value, told_by) in (_implied(source, wishes, types) | told).items():
        if column in types and (column in told or column not in inputs):
            inputs[column] = Input(column, types[column], (), told_by, constant=value)
    missing = [name for name, _, required in table if required and name not in inputs]
    if "close" in inputs and not missing:
        strange = [n for n in strange if not _are_words([cell for row in rows for cell in row[n : n + 1]])]
    unknown = [header[n] for n in strange] + sorted(wishes.constants.keys() - types)
    _refuse(subject, dataset, table, {"unknown": unknown, "there twice": doubled, "missing": missing})
    ordered = tuple(_counted(inputs[name], header, source) for name in types if name in inputs)
    return Matched(ordered, tuple(header[n] for n in (*left_out, *free) if header[n].strip()), source)


def _are_words(cells: Sequence[str]) -> bool:
    return any(cells) and not any(map(is_figure, cells))


def _by_word(header: Sequence[str], types: Mapping[str, str], wishes: Wishes) -> tuple[dict[str, Input], list[int]]:
    inputs = {}
    for name, target in wishes.maps.items():
        column, _, times = target.partition("*")
        if column not in types or (times and not times.isdecimal()):
            hint = f"Write --map FILE_COLUMN=COLUMN, with *100 behind it for lots; columns are {', '.join(types)}."
            raise BadArgument("read --map", f"{name}={target}", "no such column" if column not in types else "", hint)
        factor = int(times) if times else None
        inputs[column] = Input(
            column, types[column], (_position(header, name, "--map"),), f"{name} (--map)", None, factor
        )
    return inputs, [_position(header, name, "--ignore") for name in wishes.ignored]


def _position(header: Sequence[str], name: str, option: str) -> int:
    for wanted, names in (
        (name.strip(), [h.strip() for h in header]),
        (plain_header(name), [*map(plain_header, header)]),
    ):
        if wanted in names:
            return names.index(wanted)
    raise BadArgument(f"read {option}", repr(name), "the file has no such column", f"It has {', '.join(header)}.")


def _is_used(position: int, inputs: Mapping[str, Input]) -> bool:
    return any(position in one.positions for one in inputs.values())


def _alias(column: str, header: Sequence[str], free: Sequence[int], source: Source | None) -> tuple[int, ...]:
    """Find the best free column that is known under another name; for times, a date with its time."""
    places: dict[str, int] = {}
    for n in free:
        places.setdefault(plain_header(header[n]), n)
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


def _implied(source: Source | None, wishes: Wishes, types: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Say what is true of every row by the source, the title or the file's name."""
    if "close" not in types:
        return {}
    implied = {column: (value, "title or name of the file") for column, value in wishes.hints.items()}
    if source and source.name != "plain":
        implied["source"] = source.name, f"a file of {source.name}"
        if source.market:
            implied["market"] = source.market, f"a file of {source.name}"
    return implied


def _counted(one: Input, header: Sequence[str], source: Source | None) -> Input:
    """Settle what a value counts for, as far as names tell."""
    if one.factor is not None or one.column not in ("volume", "amount") or not one.positions:
        return one
    if (factor := unit_in(header[one.positions[0]])) is not None:
        return replace(one, factor=factor)
    return one


def _refuse(subject: str, dataset: str, table: Described, problems: Mapping[str, Sequence[str]]) -> None:
    for cause, names in problems.items():
        if names:
            ways = {
                "unknown": "say --map NAME=COLUMN, or --ignore NAME",
                "there twice": "leave one out with --ignore NAME",
                "missing": "give a value for every row with --set COLUMN=VALUE",
            }
            shown = [name or "(no name)" for name in dict.fromkeys(names)]
            more = f" and {len(shown) - 20} more" if len(shown) > 20 else ""
            hint = f"{dataset} has {', '.join(name for name, _, _ in table)}; {ways[cause]}."
            raise SchemaMismatch("load", subject, f"columns {cause}: {', '.join(shown[:20])}{more}", hint)
