"""Write a query result as an Excel workbook with one sheet.

The sheet contains no formulas. A value that Excel would round or alter is written as text.

XlsxWriter is not used, because it rounds a double to 16 digits: 0.30000000000000004 is read back as 0.3.
Sources: ECMA-376 (Office Open XML), part 1, section 18; Microsoft's "Excel specifications and limits".
"""

from __future__ import annotations

import math
import re
import zipfile
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import IO, Any

import pyarrow as pa

from tiering.errors import BadArgument
from tiering.query.export.values import NUMBER_AS_TEXT, exact_text, readable_values

ROWS_MAX = 1_048_576
COLUMNS_MAX = 16_384
CHARACTERS_MAX = 32_767
DIGITS_MAX = 15
BYTES_MAX = 2_000_000_000
"""The maximum size of a sheet's XML. A larger sheet would need ZIP64, and Excel cannot read Python's ZIP64 files."""

_HINT = "Select fewer rows or columns, or write to a .csv or .parquet file."
_DAY_ZERO = datetime(1899, 12, 30, tzinfo=UTC)
_FIRST_DAY = datetime(1900, 3, 1, tzinfo=UTC)  # Excel has a 1900-02-29
_TIME = "yyyy-mm-dd hh:mm:ss"
_FORMATS = dict(enumerate(("yyyy-mm-dd", _TIME, f"{_TIME}.000", f"{_TIME}\\Z", f"{_TIME}.000\\Z"), start=164))
_STYLES = (0, 1, *_FORMATS)  # the number format of each style; 0 and 1 are built in
_GENERAL, _INTEGER, _DATE, _SECONDS, _MILLIS, _UTC_SECONDS, _UTC_MILLIS = range(7)
_NUMBER = re.compile(r"-?\d+(\.\d+)?")
_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "\r": "&#13;"}
# XML forbids most control characters. They are written as `_xHHHH_`, so text of that form needs an escape too.
_SPECIAL = re.compile("[&<>\r\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|_(?=x[0-9a-fA-F]{4}[_\x00-\x1f\ufffe\uffff])")

_SCHEMAS = "http://schemas.openxmlformats.org"
_MAIN = f'xmlns="{_SCHEMAS}/spreadsheetml/2006/main"'
_RELATION = f"{_SCHEMAS}/officeDocument/2006/relationships"
_CONTENT = "application/vnd.openxmlformats-officedocument.spreadsheetml"
_DECLARATION = '<?xml version="1.0" encoding="UTF-8" standalone="yes"?>\n'
_PARTS = {
    "[Content_Types].xml": f"""<Types xmlns="{_SCHEMAS}/package/2006/content-types">
<Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/>
<Default Extension="xml" ContentType="application/xml"/>
<Override PartName="/xl/workbook.xml" ContentType="{_CONTENT}.sheet.main+xml"/>
<Override PartName="/xl/worksheets/sheet1.xml" ContentType="{_CONTENT}.worksheet+xml"/>
<Override PartName="/xl/styles.xml" ContentType="{_CONTENT}.styles+xml"/></Types>""",
    "_rels/.rels": f"""<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">
<Relationship Id="rId1" Type="{_RELATION}/officeDocument" Target="xl/workbook.xml"/></Relationships>""",
    "xl/workbook.xml": f"""<workbook {_MAIN} xmlns:r="{_RELATION}">
<sheets><sheet name="Result" sheetId="1" r:id="rId1"/></sheets></workbook>""",
    "xl/_rels/workbook.xml.rels": f"""<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">
<Relationship Id="rId1" Type="{_RELATION}/worksheet" Target="worksheets/sheet1.xml"/>
<Relationship Id="rId2" Type="{_RELATION}/styles" Target="styles.xml"/></Relationships>""",
    "xl/styles.xml": f"""<styleSheet {_MAIN}><numFmts count="{len(_FORMATS)}">
{"".join(f'<numFmt numFmtId="{number}" formatCode="{code}"/>' for number, code in _FORMATS.items())}
</numFmts><fonts count="1"><font><sz val="11"/><name val="Calibri"/></font></fonts><fills count="2">
<fill><patternFill patternType="none"/></fill><fill><patternFill patternType="gray125"/></fill></fills>
<borders count="1"><border><left/><right/><top/><bottom/><diagonal/></border></borders>
<cellStyleXfs count="1"><xf/></cellStyleXfs><cellXfs count="{len(_STYLES)}">
{"".join(f'<xf numFmtId="{number}" xfId="0" applyNumberFormat="1"/>' for number in _STYLES)}
</cellXfs><cellStyles count="1"><cellStyle name="Normal" xfId="0" builtinId="0"/></cellStyles></styleSheet>""",
}


def write_workbook(schema: pa.Schema, row_count: int, parts: Iterable[pa.Table], file: IO[bytes], subject: str) -> None:
    """Write a query result as an Excel workbook with a header row. Raises BadArgument if it exceeds Excel's limits."""
    for count, limit, noun in ((row_count, ROWS_MAX - 1, "rows"), (len(schema), COLUMNS_MAX, "columns")):
        if count > limit:
            raise BadArgument(
                "write", subject, f"the result has {count:,} {noun}, but an Excel sheet holds at most {limit:,}", _HINT
            )
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in _PARTS.items():
            archive.writestr(name, _DECLARATION + content)
        with archive.open("xl/worksheets/sheet1.xml", "w") as sheet:
            size = 0
            for part in map(str.encode, _iter_sheet_xml(schema, row_count, parts, subject)):
                if (size := size + len(part)) > BYTES_MAX:
                    raise BadArgument("write", subject, "the sheet would be larger than 2 GB", _HINT)
                sheet.write(part)


def _iter_sheet_xml(schema: pa.Schema, row_count: int, parts: Iterable[pa.Table], subject: str) -> Iterator[str]:
    names = schema.names
    letters = [_column_letters(index) for index in range(len(schema))]
    yield f'{_DECLARATION}<worksheet {_MAIN}><dimension ref="A1:{letters[-1]}{row_count + 1}"/><cols>'
    for number, field in enumerate(schema, start=1):  # Excel shows ### for a time that does not fit
        width = 25 if pa.types.is_timestamp(field.type) else 18
        yield f'<col min="{number}" max="{number}" width="{width}" customWidth="1"/>'
    yield "</cols><sheetData>"
    for number, row in enumerate(_iter_rows(schema, parts), start=1):
        cells = []
        for name, letter, value in zip(names, letters, row, strict=True):
            if value is not None:
                cell = _typed_cell(value) or _text_cell(exact_text(value), subject, name, number)
                cells.append(f'<c r="{letter}{number}" {cell}</c>')
        yield f'<row r="{number}">{"".join(cells)}</row>'
    yield "</sheetData></worksheet>"


def _iter_rows(schema: pa.Schema, parts: Iterable[pa.Table]) -> Iterator[tuple[Any, ...]]:
    yield tuple(schema.names)
    for part in parts:
        columns = [readable_values(column) for column in part.columns]
        for index, field in enumerate(schema):
            if field.metadata == NUMBER_AS_TEXT:
                columns[index] = [
                    Decimal(text) if text and _NUMBER.fullmatch(text) else text for text in columns[index]
                ]
        yield from zip(*columns, strict=True)


def _typed_cell(value: Any) -> str | None:
    """Return the attributes and content of a `<c>` (cell) element, or None if the value must be written as text.

    Only values that Excel stores exactly get a typed cell.
    """
    if isinstance(value, bool):
        return f't="b"><v>{value:d}</v>'
    if isinstance(value, int | float | Decimal):
        # Excel stores doubles, and shows 15 digits.
        digits = 0 if isinstance(value, float) else len(f"{Decimal(value):f}".replace(".", "").strip("-0"))
        number = float(value) if digits <= DIGITS_MAX else math.nan
        if value == 0 or 1e-307 < abs(number) < (1e308 if isinstance(value, float) else 10**DIGITS_MAX):
            is_integer = not isinstance(value, float) and number.is_integer()
            return f's="{_INTEGER if is_integer else _GENERAL}"><v>{repr(number).removesuffix(".0")}</v>'
    elif isinstance(value, datetime):
        at = value if value.tzinfo else value.replace(tzinfo=UTC)
        if at >= _FIRST_DAY and at.microsecond % 1000 == 0:  # Excel shows milliseconds at most
            if value.tzinfo:
                style = _UTC_MILLIS if at.microsecond else _UTC_SECONDS
            else:
                style = _MILLIS if at.microsecond else _SECONDS
            return f's="{style}"><v>{(at - _DAY_ZERO) / timedelta(days=1)!r}</v>'
    elif isinstance(value, date) and value >= _FIRST_DAY.date():
        return f's="{_DATE}"><v>{(value - _DAY_ZERO.date()).days}</v>'
    return None


def _text_cell(text: str, subject: str, column: str, row: int) -> str:
    if (length := len(text.encode("utf-16-le")) // 2) > CHARACTERS_MAX:
        cause = (
            f"column {column[:60]} has {length:,} characters in row {row:,}, but an Excel cell holds at most "
            f"{CHARACTERS_MAX:,}"
        )
        raise BadArgument(
            "write", subject, cause, "Shorten the value with `left(…)`, or write to a .csv or .parquet file."
        )
    escaped = _SPECIAL.sub(lambda match: _ENTITIES.get(match[0]) or f"_x{ord(match[0]):04X}_", text)
    return f't="inlineStr"><is><t xml:space="preserve">{escaped}</t></is>'


def _column_letters(index: int) -> str:
    """Return the Excel column name for a zero-based index: A for 0, and AA for 26."""
    return (_column_letters(index // 26 - 1) if index >= 26 else "") + chr(ord("A") + index % 26)
