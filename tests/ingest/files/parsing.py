"""Parse files as `tiering load` does, but without a database."""

from __future__ import annotations

import zipfile
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

from tests.support.builders import dataset
from tiering.context.suite_files import load_suite
from tiering.ingest.files.api import validate_files
from tiering.ingest.files.plan.columns import ColumnOptions
from tiering.ingest.files.plan.values import Notation, ParseProblems, parse_notation
from tiering.ingest.files.plan.zones import require_zone
from tiering.ingest.files.reading import LoadTarget

PRICES = ("open", "high", "low", "close")
TARGET = LoadTarget(
    "market_bars",
    "ts",
    (
        *((name, "text", True) for name in ("symbol", "market", "timeframe")),
        ("ts", "timestamp with time zone", True),
        *((name, "numeric(18,8)", False) for name in PRICES),
        ("volume", "bigint", False),
        ("amount", "numeric(18,2)", False),
        ("source", "text", True),
    ),
    load_suite(dataset()).expectations,
)
HEADER = "symbol,market,timeframe,ts,open,high,low,close,volume,amount,source\n"


def prepared(path: Path, *options: str, zone: str = "", notation: Notation | None = None, **more: Any) -> Any:
    """Return the validated tables of a file. `options` are values for --set, and `more` other column options."""
    column_options = ColumnOptions(dict(option.split("=", 1) for option in options), **more)  # type: ignore[misc]
    notation = notation or parse_notation("", "", require_zone(zone) if zone else None, False)
    (tables,) = validate_files([path], TARGET, column_options, notation)
    return tables


def read(path: Path, *options: str, **more: Any) -> list[dict[str, Any]]:
    """Return the typed rows of a file. The arguments are those of `prepared`."""
    tables = prepared(path, *options, **more)
    return [
        {name: typed(name, text) for name, text in row.items() if name != "line_number"}
        for table in tables
        for batch in table.reader.batches(ParseProblems())
        for row in batch.to_pylist()
    ]


def typed(name: str, text: str | None) -> Any:
    """Convert a value as PostgreSQL does in a UTC session."""
    if name == "ts" and text:
        instant = datetime.fromisoformat(text)
        return instant.astimezone(UTC) if instant.tzinfo else instant.replace(tzinfo=UTC)
    return Decimal(text) if text and name in (*PRICES, "volume", "amount") else text


def write_workbook(path: Path, sheets: dict[str, list[str]]) -> Path:
    """Write an .xlsx file with text cells, given the comma-separated rows of each worksheet."""
    base = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    link = '<Relationship Id="r{0}" Type="' + base + '/{1}" Target="{2}"/>'
    cell = '<c r="{}{}" t="inlineStr"><is><t>{}</t></is></c>'
    links = "".join(link.format(n, "worksheet", f"worksheets/{n}.xml") for n in range(len(sheets)))
    names = "".join(f'<sheet name="{name}" sheetId="{n + 1}" r:id="r{n}"/>' for n, name in enumerate(sheets))
    with zipfile.ZipFile(path, "w") as book:
        book.writestr(
            "_rels/.rels", f"<Relationships>{link.format(0, 'officeDocument', 'xl/workbook.xml')}</Relationships>"
        )
        book.writestr("xl/_rels/workbook.xml.rels", f"<Relationships>{links}</Relationships>")
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{base}"><sheets>{names}</sheets></workbook>')
        for number, lines in enumerate(sheets.values()):
            rows = ""
            for row, line in enumerate(lines, 1):
                cells = [cell.format(chr(65 + n), row, text) for n, text in enumerate(line.split(",")) if text]
                rows += f'<row r="{row}">{"".join(cells)}</row>'
            book.writestr(f"xl/worksheets/{number}.xml", f"<worksheet><sheetData>{rows}</sheetData></worksheet>")
    return path
