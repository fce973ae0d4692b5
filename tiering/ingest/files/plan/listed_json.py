"""Extract rows from lists inside a JSON object, such as `{"symbol": …, "annualReports": [{…}, …]}`.

Such an object can also be a single row with a column of lists. A list therefore becomes a table only if the user names
it, or if a vendor is known to use its name for rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from tiering.ingest.files.plan.dated_json import DatedRows

REPORT_TYPES = {"annualReports": "annual", "quarterlyReports": "quarterly"}
"""Maps the names of the lists in Alpha Vantage's financial statements to the `report_type` of their rows."""


def find_lists(document: Mapping[str, Any]) -> list[str]:
    """Return the names of the members that are lists of objects, and not empty."""
    lists = {name: value for name, value in document.items() if isinstance(value, list) and value}
    return [name for name, items in lists.items() if all(isinstance(item, dict) for item in items)]


def find_listed_tables(document: Mapping[str, Any], wanted_names: Collection[str]) -> dict[str, DatedRows]:
    """Extract the lists of rows inside a JSON object as tables, keyed by the list's name.

    Only lists named in `wanted_names` or REPORT_TYPES are used. The object's `symbol`, if any, is added to every row.
    """
    tables = {}
    for name in find_lists(document):
        if name not in wanted_names and name not in REPORT_TYPES:
            continue
        shared = {"symbol": document["symbol"]} if isinstance(document.get("symbol"), str) else {}
        if name in REPORT_TYPES:
            shared["report_type"] = REPORT_TYPES[name]
        tables[name] = DatedRows([shared | row for row in document[name]])
    return tables
