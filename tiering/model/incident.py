"""Enums for the kinds of incident that a disaster recovery test can simulate.

These enums are kept apart from the related classes in recovery.py, which loads slowly because it imports pydantic.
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
