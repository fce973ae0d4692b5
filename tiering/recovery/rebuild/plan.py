"""Plan `tiering rebuild`, which recreates a whole installation from its backups.

The plan says which systems are restored to which point in time, and which of the old settings still apply on the new
machine.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering import errors
from tiering.model.backup import StoreName
from tiering.model.recovery import Window
from tiering.model.text import TimeStyle, format_time
from tiering.recovery.plan.drill import find_hole

RESTORE_ORDER = (
    *(StoreName.CONFIGURATION, StoreName.POSTGRESQL, StoreName.LAKE),
    *(StoreName.MONGODB, StoreName.REDIS, StoreName.APPLICATION_DATA),
)
"""The order in which `tiering rebuild` restores the different systems."""

_OF_OLD_MACHINE = re.compile(
    r"TIERING_((HOT|WARM)_(PG_URL|MONGO_URL|PATRONI_URL|PG_OPERATOR)|REDIS_(URL|OPERATOR)|(S3|AZURE|BACKUP)_\w+"
    r"|(LAKE|FILES)_BUCKET|LAKE|POLICIES|APP_DATA_DIR)|PREFECT_(API_URL|API_AUTH_STRING|API_SSL_CERT_FILE|HOME)"
    r"|PREFECT_SERVER_(API_AUTH_STRING|DATABASE_CONNECTION_URL)"
)
_LOGIN = r"(?P<password>[\w-]+)@127\.0\.0\.1:(?P<port>\d+)/.*"
_LOGINS = {
    ("postgres", "postgres"): ("postgresql://tiering:" + _LOGIN, "{TIERING_HOT_PG_URL}"),
    ("mongo", "mongo"): ("mongodb://tiering:" + _LOGIN, "{TIERING_HOT_MONGO_URL}"),
    ("redis", "redis-1"): ("redis://:" + _LOGIN, "{TIERING_REDIS_URL}"),
    ("s3", "s3.s3"): (
        r"tiering (?P<password>[\w-]+) http://127\.0\.0\.1:(?P<port>\d+)",
        "{TIERING_S3_ACCESS_KEY} {TIERING_S3_SECRET_KEY} {TIERING_S3_URL}",
    ),
    ("prefect", "prefect-server"): (
        r"prefect:(?P<password>[\w-]+) http://127\.0\.0\.1:(?P<port>\d+)/api",
        "{PREFECT_API_AUTH_STRING} {PREFECT_API_URL}",
    ),
}
"""How to recognize each embedded server's login in `.env`.

Maps the stack's (secret name, port name) to a regular expression, and a template of the variables to match it against.
"""


@dataclass(frozen=True, slots=True)
class RebuildStep:
    """The plan for restoring one server, bucket or directory during `tiering rebuild`.

    Attributes:
        at: The time to restore to: the last archived change, the time of a backup, or the requested time.
        destination: `embedded`, a directory, or the URL of an external server without its password.
    """

    store: StoreName
    source: str
    at: datetime
    destination: str

    @property
    def name(self) -> str:
        """The step's display name, such as `redis`, or `mongodb/warm` if there are several servers of that kind."""
        return str(self.store) if self.source == "main" else f"{self.store}/{self.source}"


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    """What `tiering rebuild` will restore, and to which time. It contains no secrets.

    Attributes:
        target: The time to restore to. None restores each system to its own latest time.
        names: The names of the databases and buckets, under keys such as `hot_pg` and `lake_bucket`.
        lost_buckets: Which of the buckets "lake" and "files" must be refilled. An external bucket may have survived.
        notes: What will not be restored, and why.
        cluster: The system identifier of the PostgreSQL cluster to restore, if several were backed up.
        cutoff: The time after which backups belong to a later installation and are ignored, or None.
        is_logical: Whether PostgreSQL is restored from a pg_dump backup into a new cluster.
    """

    target: datetime | None
    timeline: int | None
    steps: tuple[RebuildStep, ...]
    names: Mapping[str, str]
    lost_buckets: tuple[str, ...]
    notes: tuple[str, ...]
    cluster: str = ""
    cutoff: datetime | None = None
    is_logical: bool = False


@dataclass(frozen=True, slots=True)
class ServerLogin:
    """The password and port of an embedded server, with the keys under which Tiering saves them."""

    secret_name: str
    port_name: str
    password: str
    port: int

    def __repr__(self) -> str:
        return f"Login({self.secret_name}, port {self.port})"


def choose_point(window: Window, target: datetime | None) -> datetime | None:
    """Return the time to restore a store to, or None if all its snapshots are later than `target`.

    Raises:
        BadArgument: the store has PITR, and cannot reach the target.
    """
    if target is None:
        return window.ends
    if window.moments:
        return max((moment for moment in window.moments if moment <= target), default=None)
    if not window.begins <= target <= window.ends:
        cause = (
            f"the backups do not cover that time: {window.store} is recoverable from {window.begins.isoformat()} "
            f"to {window.ends.isoformat()}"
        )
        raise errors.BadArgument("rebuild to", target.isoformat(), cause, "Choose a time in that window, or omit --to.")
    if hole := find_hole([window], target):
        cause = f"the archive of {window.store} has a gap or two timelines from {hole[0]} to {hole[1]}"
        hint = "Choose a time before or after that period, or choose a timeline with --timeline."
        raise errors.BadArgument("rebuild to", target.isoformat(), f"{cause}. {window.timelines}".rstrip(". "), hint)
    return target


def current_sources(newest_ids: Mapping[str, str]) -> list[str]:
    """Return the source names that a store used most recently: `main`, or `hot` and `warm`.

    `newest_ids` maps each source to the ID of its newest backup.
    """
    if max(newest_ids, key=newest_ids.__getitem__, default="main") == "main":
        return ["main"] if newest_ids else []
    return sorted(newest_ids.keys() - {"main"})


def is_of_old_machine(variable: str) -> bool:
    """Return whether a variable of the lost installation's `.env` must not be copied to the rebuilt installation.

    These are the addresses and names that `tiering rebuild` sets itself.
    """
    return bool(_OF_OLD_MACHINE.fullmatch(variable.upper()))


def find_logins(variables: Mapping[str, str]) -> list[ServerLogin]:
    """Return the logins of embedded servers in the variables of a `.env`. Those of external servers are ignored."""
    logins = []
    for (secret_name, port_name), (pattern, template) in _LOGINS.items():
        text = re.sub(r"{(\w+)}", lambda name: variables.get(name[1], ""), template)
        if match := re.fullmatch(pattern, text, re.ASCII):
            logins.append(ServerLogin(secret_name, port_name, match["password"], int(match["port"])))
    return logins


def format_point(at: datetime) -> str:
    """Format a recovery point."""
    return format_time(at.astimezone(UTC), TimeStyle.SECOND)


def sort_steps(steps: Sequence[RebuildStep]) -> tuple[RebuildStep, ...]:
    """Sort steps into the order in which they run."""
    return tuple(sorted(steps, key=lambda step: (RESTORE_ORDER.index(step.store), step.source)))
