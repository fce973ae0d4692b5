"""Describe the personal data from TradingAgents-CN that remains after Tiering erases a person."""

from __future__ import annotations

from collections.abc import Collection

from tiering.errors import TieringError
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption import state
from tiering.tradingagents.adoption.people import list_unowned
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.originals.store import has_originals
from tiering.tradingagents.originals.stores.ledger import followed_until

PLATFORM = "the databases of TradingAgents-CN, where the person must be deleted too"
REPORTS = (
    "reports in research_reports and originals that have a task_id but no user, as before TradingAgents-CN 3.0; a "
    "task on the platform still links each to its user"
)
UNOWNED = "copied documents that name no user by ID, and so cannot be attributed to a person, in {}"
ENCRYPTED = (
    "the erased documents' encrypted copies in the backup repository, which nothing refers to any longer; "
    "`tiering adopt follow` deletes them after the longest retention of a backup"
)
LOGIN_NAME = (
    "the account of TradingAgents-CN whose login name was given in place of its ID; "
    "see docs/tradingagents/adopting.md#erasure"
)


def list_erasure_limits(stores: Stores, names: Collection[str]) -> list[str]:
    """Describe the TradingAgents-CN data that erasing these user IDs does not remove.

    The descriptions identify nobody. The list is empty if no data was ever copied from TradingAgents-CN.
    """
    if not ledger.is_installed(stores):
        return []
    if not (ledger.read_roles(stores) or followed_until(stores) or ledger.read_cutover(stores)):
        return []
    limits = [PLATFORM, *_describe_unowned(stores, names)]
    if any(login in names and user not in names for login, user in state.user_ids(stores).items()):
        limits.append(LOGIN_NAME)
    return limits


def _describe_unowned(stores: Stores, names: Collection[str]) -> list[str]:
    if not has_originals(stores.policies):
        return [REPORTS]
    try:
        collections = list_unowned(stores)
    except TieringError:  # the erasure reports that `originals` cannot be read
        return [REPORTS, UNOWNED.format("any collection"), ENCRYPTED]
    limits = [REPORTS] if "analysis_reports" in collections else []
    if collections:
        # A collection can be named after a user.
        shown = ["(a name with the ID)" if any(name in text for name in names) else text for text in collections]
        limits.append(UNOWNED.format(", ".join(shown)))
    return [*limits, ENCRYPTED]
