"""The kinds of incident that a disaster recovery test can simulate.

They are not in recovery.py, because that module imports pydantic and therefore loads slowly.
"""

from __future__ import annotations

from enum import StrEnum


class Incident(StrEnum):
    """An incident that is resolved by restoring from backups."""

    COMPLETE_OUTAGE = "complete_outage"
    PARTIAL_OUTAGE = "partial_outage"
    DATA_CORRUPTION = "data_corruption"
    PERFORMANCE_DEGRADATION = "performance_degradation"


class RegionIncident(StrEnum):
    """An incident that is resolved by a failover to another region, without backups."""

    REGION_OUTAGE = "region_outage"
