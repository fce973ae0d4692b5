"""Data classes for per-tenant retention, which deletes the rows of some tenants earlier than those of others.

The classes hold the state that is kept between runs, and the result of one run.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime

from tiering.model.text import plural


@dataclass
class TenantIndex:
    """An index of the time ranges in which each tenant may have rows, so that per-tenant expiry can skip the others.

    If the index is lost, the data is simply searched again.

    Attributes:
        column: Identifies the tenant column or field that was searched.
        audit_id, reference: The last audit record's ID, and the time from which ages were counted, at the last run.
        versions: The data version of each time range in which nothing was due to expire, keyed by the range's start.
        ranges: For each tenant's hash, a period that covers the tenant's rows in those time ranges.
        unusual_reason: Why an unfinished expiry was flagged as unusual. It is saved because the rest may look normal.
    """

    column: str
    audit_id: int = 0
    reference: datetime | None = None
    versions: dict[datetime, str] = field(default_factory=dict)
    ranges: dict[str, tuple[datetime, datetime]] = field(default_factory=dict)
    unusual_reason: str = ""


@dataclass
class TenantExpiry:
    """The result of applying per-tenant retention to a dataset, or of a dry run. Rows of child tables are not counted.

    Attributes:
        rows: The number of expired rows in each time range.
        number: The number to pass to `tiering undo --delete`.
        searched_units: The number of time ranges that had to be read.
        waiting, problems: For each time range or tenant lookup, why it was postponed or why it failed.
    """

    dataset: str
    is_dry_run: bool
    rows: dict[str, int] = field(default_factory=dict)
    number: int | None = None
    searched_units: int = 0
    waiting: dict[str, str] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        verb = "would expire" if self.is_dry_run else "expired"
        rows = plural(sum(self.rows.values()), "row")
        text = f"{self.dataset}: {rows} in {plural(len(self.rows), 'unit')} {verb} by tenant"
        if self.number:
            text += f", as delete {self.number}"
        if self.waiting:
            unit, reason = next(iter(self.waiting.items()))
            text += f"; {plural(len(self.waiting), 'unit waits', 'units wait')} ({unit}: {reason})"
        return text
