"""Implement EXPLAIN for `tiering query`: show what is fetched from each tier and, with ANALYZE, DuckDB's plan."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Any

import pyarrow as pa

from tiering.model import Tier
from tiering.query.engine import DatasetScan
from tiering.query.key_ranges import skip_by_index, skip_by_key
from tiering.query.plan.syntax import BadQuery
from tiering.stores.opening import Stores

PROFILE_PREFIX = "EXPLAIN (ANALYZE, FORMAT JSON) "

_PREFIX = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+explain\b\s*"
    r"(?:\((?!\s*(?:select|with|from|values)\b)(?P<options>[\w\s,]*)\)|(?P<analyze>analy[sz]e\b)?\s*(?:verbose\b)?)",
    re.IGNORECASE | re.DOTALL,
)
_OPTION = re.compile(
    r"(analy[sz]e|verbose|buffers|costs|settings|summary|timing|wal)( (true|on|1|false|off|0))?|format text"
)


class ExplainMode(Enum):
    """Distinguishes plain EXPLAIN, which only shows the plan, from EXPLAIN ANALYZE, which also runs the statement."""

    PLAN = auto()
    ANALYZE = auto()


def split_explain(text: str) -> tuple[ExplainMode | None, str]:
    """Split a leading EXPLAIN and its PostgreSQL options from SQL text. Return the mode, or None, and the rest.

    Raises BadQuery for an unknown option.
    """
    prefix = _PREFIX.match(text)
    if prefix is None:
        return None, text
    mode = ExplainMode.PLAN
    for words in filter(None, (prefix["options"] or prefix["analyze"] or "").lower().split(",")):
        option = " ".join(words.split())
        if not _OPTION.fullmatch(option):
            raise BadQuery("query", "SQL", f"EXPLAIN has no option {option!r}", "Write EXPLAIN or EXPLAIN ANALYZE.")
        if re.fullmatch("analy[sz]e( (true|on|1))?", option):
            mode = ExplainMode.ANALYZE
    return mode, text[prefix.end() :]


def describe_plan(stores: Stores, scans: Sequence[DatasetScan], profile: pa.Table | None) -> pa.Table:
    """Return the output of EXPLAIN as a table with one line of text per row.

    `profile` is DuckDB's JSON profile of the statement for EXPLAIN ANALYZE, and None for plain EXPLAIN.
    """
    lines = [line for scan in scans for line in describe_scan(stores, scan)]
    lines.append("Run in DuckDB")
    if profile is not None:
        lines += _describe_operators(json.loads(profile.column(1)[0].as_py()), 1)
    return pa.table({"QUERY PLAN": lines})


def describe_scan(stores: Stores, scan: DatasetScan) -> Iterator[str]:
    """Yield the lines of EXPLAIN that say which rows are fetched from a dataset."""
    yield f"Fetch {scan.dataset.name}: {', '.join(column.name for column in scan.visible_columns)}"
    for bound in scan.pushed_bounds:
        yield f"  Pushed down: {bound.column} {bound.operator} {' or '.join(map(str, bound.values))}"
    if scan.summary:
        yield "  Pushed down: the aggregates"
    if scan.newest:
        yield "  Pushed down: the newest rows first, so older units may be skipped"
    if scan.dataset.is_tiered:
        records = stores.ledger.units(scan.dataset.name, fingerprints=False)
        totals = Counter(record.tier for record in records)
        in_range = [record for record in records if scan.overlaps(record.unit.begin, record.unit.end)]
        with stores.warm.transaction("explain", scan.dataset.name, read_only=True) as connection:
            matches = Counter(
                record.tier for record in skip_by_key(connection, scan, skip_by_index(connection, scan, in_range))
            )
        yield "  Units: " + ", ".join(f"{matches[tier]} of {totals[tier]} {tier}" for tier in (Tier.WARM, Tier.COLD))


def _describe_operators(operator: Mapping[str, Any], depth: int) -> Iterator[str]:
    # The second key of each pair is that of DuckDB 2.
    name = operator.get("operator_name", operator.get("name", "")).strip()
    if name not in ("", "EXPLAIN_ANALYZE", "PROJECTION", "RESULT_COLLECTOR"):
        if table := operator["extra_info"].get("Table"):
            name += f" on {table.rpartition('.main.')[2]}"
        milliseconds = operator.get("operator_timing", operator.get("timing")) * 1000
        rows = operator.get("operator_cardinality", operator.get("intermediate_rows"))
        yield f"{'  ' * depth}{name} (rows={rows} time={milliseconds:.1f} ms)"
        depth += 1
    for child in operator.get("children", operator.get("operator", ())):
        yield from _describe_operators(child, depth)
