"""Choose which systems a disaster recovery restores, and the destination of each restore.

- Files and PostgreSQL are restored to new directories, so no existing data is replaced.
- MongoDB and Redis need a running server, so they are restored to the configured server. After an outage, such a server
  is restored only if it is empty, because any data that it still has is newer than the backups.
- The S3 buckets are repaired in place, and only if they have lost their data.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from tiering import errors
from tiering.model.backup import StoreName
from tiering.model.recovery import Destinations, Incident, Recovery

DIRECTORY_STORES = (StoreName.POSTGRESQL, StoreName.APPLICATION_DATA, StoreName.CONFIGURATION)
STOP_WRITERS = "stop the applications and `tiering heartbeat` before you approve: configured servers are overwritten."


class SourceHealth(StrEnum):
    """Whether a configured server, bucket or directory is reachable and has data."""

    IN_SERVICE = "the store responds and has data"
    EMPTY = "the store has no data"
    UNREACHABLE = "the store does not respond"
    UNCONFIGURED = "the store is not in this worker's settings"


@dataclass(frozen=True, slots=True)
class SourceStatus:
    """The current condition of a backed-up server, bucket or directory.

    `in_place` is the destination string that restores it into its configured server or buckets.
    """

    store: StoreName
    source: str
    health: SourceHealth
    in_place: str = ""
    is_logical: bool = False

    @property
    def subject(self) -> str:
        """The name `<store>/<source>`, by which a recovery refers to this source."""
        return f"{self.store}/{self.source}"


def choose_destinations(
    statuses: Sequence[SourceStatus],
    incident: Incident,
    recovery: Recovery,
    stores: Collection[StoreName],
    into: Mapping[str, str],
    directory: str,
) -> Destinations:
    """Choose which servers, buckets and directories to restore after an incident, and a destination for each.

    Args:
        statuses: The current condition of everything that has backups.
        incident: The kind of incident.
        recovery: Whether the policy restores all systems after this kind of incident, or only those that failed.
        stores: Systems to restore whatever their condition. If this or `into` is given, nothing else is restored.
        into: The destinations that the operator has chosen.
        directory: The directory in which to create new data directories.

    Raises:
        BadArgument: One of `stores` has no backups or no usable destination, or no failed system has a destination.
    """
    backed_up_stores = {status.store for status in statuses}
    if unknown := [store for store in stores if store not in backed_up_stores]:
        raise errors.BadArgument(
            "recover", unknown[0], "this store has no backups", "To list the backups, run `tiering backups`."
        )
    is_side_copy = incident is Incident.PERFORMANCE_DEGRADATION and recovery is Recovery.PARTIAL
    if is_side_copy and not stores and not into:
        stores = backed_up_stores & {StoreName.POSTGRESQL}
    is_full = recovery is Recovery.FULL
    destinations = dict(into)
    warnings = list[str]()
    obstacles = list[str]()
    for status in statuses:
        is_named = status.store in stores
        if status.store in into or status.subject in into or ((stores or into) and not is_named):
            continue
        if not (is_named or is_full or status.health in (SourceHealth.EMPTY, SourceHealth.UNREACHABLE)):
            continue
        if status.is_logical and (is_side_copy or status.health is not SourceHealth.EMPTY):
            cause = "a logical backup is restored only into an empty database"
            hint = (
                f"Create an empty database. In the parameter `into`, set the key {status.subject} to that database's "
                "URL."
            )
            raise errors.BadArgument("recover", status.subject, cause, hint)
        if status.store in DIRECTORY_STORES and not status.is_logical:
            destinations[status.subject] = f"{directory}/{status.store}-{status.source}"
        elif is_side_copy or status.health in (SourceHealth.UNREACHABLE, SourceHealth.UNCONFIGURED):
            cause = "a restored copy for reading needs a server of its own" if is_side_copy else status.health
            hint = f"Start an empty server. In the parameter `into`, set the key {status.subject} to that server's URL."
            if is_named:
                raise errors.BadArgument("recover", status.subject, cause, hint)
            obstacles.append(f"{status.subject} is NOT recovered: {cause}. {hint}")
        elif is_named or status.health is SourceHealth.EMPTY or _is_rolled_back(status.store, incident):
            destinations[status.subject] = status.in_place
            if status.health is SourceHealth.IN_SERVICE and status.store is not StoreName.LAKE:
                warnings.append(STOP_WRITERS)
        else:
            warnings.append(f"{status.subject} is left as it is: {status.health}. To restore it, name it in `stores`.")
    if obstacles and not destinations:
        raise errors.BadArgument("recover from", incident, " ".join(obstacles).removesuffix("."))
    return Destinations(destinations, tuple(dict.fromkeys([*obstacles, *warnings])), is_side_copy)


def _is_rolled_back(store: StoreName, incident: Incident) -> bool:
    """Return whether a system must be restored even though it is running, because the incident is a data corruption.

    The S3 buckets are never rolled back, because their objects do not change.
    """
    return incident is Incident.DATA_CORRUPTION and store is not StoreName.LAKE
