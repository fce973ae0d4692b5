"""Reshape vendors' financial statements and news files into tables with one row per record, for `tiering load`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tiering.ingest.files.columnar import sheet_texts
from tiering.ingest.files.plan import news, statements
from tiering.ingest.files.plan.columns import ColumnOptions, distinct_names
from tiering.ingest.files.plan.layout import COLUMNS_MAX, SheetLayout
from tiering.ingest.files.plan.questions import Question, placeholder
from tiering.ingest.files.sheet import Batch, NumberedRow, Sheet, bad_rows_error, batches_of

_REVISION_KEY = ("ts_code", "end_date", "f_ann_date", "ann_date", "report_type")


def transpose_statement(
    sheet: Sheet, columns: statements.PeriodColumns, options: ColumnOptions, questions: list[Question]
) -> tuple[Sheet, SheetLayout]:
    """Transpose a financial statement that has one column per period, so that each period becomes a row.

    A row's line number is the number of its original column.
    """
    heading = sheet.head[columns.header_row]
    items: list[Sequence[str | None]] = []
    for line, cells in _read_rows(sheet, SheetLayout(heading, columns.header_row + 1)):
        if len(items) == COLUMNS_MAX:
            raise bad_rows_error(sheet.name, [(line, f"a statement has at most {COLUMNS_MAX:,} items")], 1)
        if any(cells[position] for position in columns.periods):
            items.append(cells)
    if columns.are_years and not options.year_end:
        cause = "the periods are years, and the file does not say when the fiscal year ends"
        questions.append(Question(cause, ["--year-end", placeholder("MM-DD")]))
    rows: list[NumberedRow] = []
    for position, period in columns.periods.items():
        last_day = f"{period}-{options.year_end or '12-31'}" if columns.are_years else period
        rows.append((position + 1, [last_day, *(cells[position] for cells in items)]))
    labels = [(cells[columns.label_column] or "").strip() for cells in items]
    header = (statements.PERIOD_END, *distinct_names(labels))
    title = " ".join(" ".join(row) for row in sheet.head[: columns.header_row + 1])
    remarks = ["each period's column is read as a row"]
    if columns.skipped:
        remarks.append(f"columns skipped that are not a fiscal period: {'; '.join(columns.skipped)}")

    def batches(_skipped: int, width: int) -> Iterator[Batch]:
        return batches_of(rows, width)

    transposed = Sheet(sheet.name, sheet.path, sheet.format_name, sheet.separator, (), batches, is_grid=False)
    return replace(transposed, notes=sheet.notes, remarks=tuple(remarks)), SheetLayout(header, 0, title=title)


def without_superseded(sheet: Sheet, layout: SheetLayout) -> Sheet:
    """Return a sheet without the Tushare statement rows that an updated row with the same key replaces."""
    if not {"ts_code", "end_date", "update_flag"} <= set(layout.header):
        return sheet
    flag = layout.header.index("update_flag")
    key = [position for position, name in enumerate(layout.header) if name in _REVISION_KEY]

    def key_of(cells: Sequence[str | None]) -> tuple[str | None, ...]:
        return tuple(cells[position] for position in key)

    updated = {key_of(cells) for _, cells in _read_rows(sheet, layout) if cells[flag] == "1"}

    def batches(_skipped: int, width: int) -> Iterator[Batch]:
        rows = _read_rows(sheet, layout)
        return batches_of(
            ((n, cells) for n, cells in rows if cells[flag] != "0" or key_of(cells) not in updated), width
        )

    remark = "where two rows have the same key, the row with update_flag 1 is loaded"
    return replace(sheet, head=(), batches=batches, plain=lambda _skipped: None, remarks=(remark,))


def unpack_articles(sheet: Sheet, layout: SheetLayout) -> tuple[Sheet, SheetLayout]:
    """Add columns for the fields that yfinance nests under `content`, as `pandas.json_normalize` names them."""
    if "content" not in layout.header or news.TIME in layout.header:
        return sheet, layout
    position = layout.header.index("content")
    first_row = next(_read_rows(sheet, layout), None)
    if first_row is None or not news.unpack_article(first_row[1][position] or "")[0]:
        return sheet, layout

    def rows() -> Iterator[NumberedRow]:
        for line, cells in _read_rows(sheet, layout):
            yield line, [*cells, *news.unpack_article(cells[position] or "")]

    header = [*layout.header, *(f"content.{path}" for path in news.ARTICLE_PATHS)]
    header[position] = "article"
    unpacked = replace(sheet, head=(), batches=lambda _skipped, width: batches_of(rows(), width))
    return unpacked, replace(layout, header=tuple(header))


def _read_rows(sheet: Sheet, layout: SheetLayout) -> Iterator[NumberedRow]:
    for lines, batch in sheet.batches(layout.skipped, len(layout.header)):
        columns = [
            sheet_texts(sheet, name, column, "text").to_pylist()
            for name, column in zip(layout.header, batch.columns, strict=True)
        ]
        yield from zip(lines.to_pylist(), zip(*columns, strict=True), strict=True)
