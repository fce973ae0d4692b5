"""Collect the public names of `tiering.access`, the client through which applications read and write their data."""

from tiering.access.client import Access
from tiering.access.opening import SyncAccess, open_access, open_sync_access
from tiering.access.plan.keys import (
    ANALYSIS,
    INFERENCE,
    LATEST,
    NEWS,
    OHLCV,
    PREFS,
    PRICE,
    QUOTE,
    SENTIMENT,
    SESSION,
    SIGNALS,
    SUMMARY,
    TECH,
    VOLUME,
    WATCHLIST,
    Key,
    Kind,
)
from tiering.access.plan.stored_files import StoredFile
from tiering.access.read.by_key import Answer, Budgets
from tiering.access.read.read_log import reading_as
from tiering.access.read.results import Correlation
from tiering.access.read.tickets import Ticket, TicketState, TicketStatus
from tiering.access.write.through import Written
from tiering.corrections.plan import Deleted

__all__ = [
    "ANALYSIS", "INFERENCE", "LATEST", "NEWS", "OHLCV", "PREFS", "PRICE", "QUOTE", "SENTIMENT", "SESSION", "SIGNALS",
    "SUMMARY", "TECH", "VOLUME", "WATCHLIST", "Access", "Answer", "Budgets", "Correlation", "Deleted", "Key", "Kind",
    "StoredFile", "SyncAccess", "Ticket", "TicketState", "TicketStatus", "Written", "open_access", "open_sync_access",
    "reading_as",
]  # fmt: skip
