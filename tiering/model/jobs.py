"""The record of a scheduled job that a command has run. Prefect keeps the records of its own runs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class JobRecord:
    """How a job, such as `sweep/all`, went when a command last ran it.

    Attributes:
        failed_at: When it last failed with nobody watching. None if it has succeeded since.
        is_transient: Whether that failure may pass by itself, as an outage does.
        notified_at: When the command last sent a notification about the failure.
    """

    succeeded_at: datetime | None = None
    failed_at: datetime | None = None
    problem: str = ""
    is_transient: bool = False
    notified_at: datetime | None = None
