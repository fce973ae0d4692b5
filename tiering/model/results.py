"""The result objects that Tiering's Prefect flows return to their caller. See docs/optional/your-prefect.md."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tiering.model import Move, Receipt
from tiering.model.backup import CatalogueEntry
from tiering.model.space import BudgetWait
from tiering.model.tenants import TenantExpiry


@dataclass(frozen=True)
class FlowResult:
    """The result of a Prefect flow run.

    Attributes:
        summary: What the run did, in one line.
        count: The number in the summary, such as how many time ranges were moved or old copies were deleted.
        problems: The error for each dataset, time range or server that failed. A run with problems ends as Failed.
    """

    summary: str
    count: int = 0
    problems: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class MoveResult(FlowResult):
    """The result of the flow `hot_to_warm`, `compress`, `warm_to_cold`, `archive` or `expire`.

    Attributes:
        due: The planned moves. A dry run lists them too.
        receipts: The result of each move that the run worked on.
        quarantined: The time ranges that failed a check and are waiting for `tiering release`.
        waiting: The reasons why due moves were postponed to a later run.
        backlog: The number of due moves that exceeded `sweep.run_budget`. Only a deployment's own run postpones any.
        tenant_expiries: The result of per-tenant retention, for each dataset that has `tenant_retention`.
    """

    due: tuple[Move, ...] = ()
    receipts: tuple[Receipt, ...] = ()
    quarantined: tuple[str, ...] = ()
    waiting: tuple[BudgetWait, ...] = ()
    backlog: int = 0
    tenant_expiries: tuple[TenantExpiry, ...] = ()


@dataclass(frozen=True)
class BackupResult(FlowResult):
    """The result of the `backup` flow.

    Attributes:
        backup_ids: The IDs of the backups that the run took.
        proven: The catalog entries of the backups that passed a test restore.
    """

    backup_ids: tuple[str, ...] = ()
    proven: tuple[CatalogueEntry, ...] = ()
