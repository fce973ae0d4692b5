"""The operations of a history, as plain values whose `repr` is Python source.

Every operation is valid in every state, so any part of a history is a history too. One that has nothing to work on,
such as a restore of a backup that was never taken, is skipped. A `day` counts from the start of the simulated clock,
and names one unit. With `by_flow`, the Prefect flow runs instead of the command.
"""

from __future__ import annotations

from dataclasses import dataclass

TABLE, DOCUMENTS = DATASETS = ("visits", "comments")
HOT_PG, WARM_PG, HOT_MONGO, WARM_MONGO, LAKE = STORES = ("hot_pg", "warm_pg", "hot_mongo", "warm_mongo", "lake")
TRANSITIONS = ("hot-to-warm", "merge", "compress", "warm-to-cold", "expire")
PERSONS = range(5)
POLICY_EDITS = ("name", "time_column", "key")


class Operation:
    """One step of a history."""


@dataclass(frozen=True)
class Write(Operation):
    """Upsert one row per person into the hot tier. It is a late row or a correction if its unit has moved."""

    dataset: str
    day: int
    persons: tuple[int, ...]


@dataclass(frozen=True)
class Reopen(Operation):
    """Write rows with a value that waits in a dataset with `move_when`. The next run removes their moved versions."""

    dataset: str
    day: int
    persons: tuple[int, ...]


@dataclass(frozen=True)
class AppDelete(Operation):
    """The application deletes the rows that it finds in its own table or collection."""

    dataset: str
    day: int
    persons: tuple[int, ...]


@dataclass(frozen=True)
class ClientWrite(Operation):
    """Write the same keys through one client, once in each of these modes, and flush only at the end."""

    dataset: str
    day: int
    persons: tuple[int, ...]
    modes: tuple[str, ...]


@dataclass(frozen=True)
class KillWriter(Operation):
    """Kill a client after it has acknowledged an analytical write, and before its flush."""

    dataset: str
    day: int
    persons: tuple[int, ...]


@dataclass(frozen=True)
class Replay(Operation):
    """Let a new client recover the killed writer's journal."""


@dataclass(frozen=True)
class Wait(Operation):
    """Advance the simulated clock."""

    days: int


@dataclass(frozen=True)
class Move(Operation):
    """Run the moves of one transition that are due. One flow does both `hot-to-warm` and `merge`."""

    dataset: str
    transition: str
    by_flow: bool = False


@dataclass(frozen=True)
class RunAll(Operation):
    """`tiering run` without a kind: every move and expiry of a dataset that is due, the sweep and the compaction."""

    dataset: str


@dataclass(frozen=True)
class Compact(Operation):
    dataset: str


@dataclass(frozen=True)
class Rehydrate(Operation):
    dataset: str
    day: int


@dataclass(frozen=True)
class Sweep(Operation):
    by_flow: bool = False


@dataclass(frozen=True)
class Undo(Operation):
    dataset: str
    day: int


@dataclass(frozen=True)
class Delete(Operation):
    """Delete some persons' rows of one day or, if `day` is None, of all days."""

    dataset: str
    day: int | None
    persons: tuple[int, ...]


@dataclass(frozen=True)
class Undelete(Operation):
    """Undo the latest delete that removed rows, was not killed, and has not been undone in this way."""


@dataclass(frozen=True)
class Update(Operation):
    """Give a new value to some persons' rows of the table, on one day or, if `day` is None, on all days."""

    day: int | None
    persons: tuple[int, ...]


@dataclass(frozen=True)
class Convert(Operation):
    """Give a new value to all moved rows of the table."""


@dataclass(frozen=True)
class Untier(Operation):
    """Bring one day or, if `day` is None, all days back to the hot tier, where they stay until `Resume`."""

    dataset: str
    day: int | None


@dataclass(frozen=True)
class Resume(Operation):
    dataset: str


@dataclass(frozen=True)
class Hold(Operation):
    """Place a legal hold on a unit or, if `day` is None, on the dataset."""

    dataset: str
    day: int | None


@dataclass(frozen=True)
class Lift(Operation):
    dataset: str
    day: int | None


@dataclass(frozen=True)
class Erase(Operation):
    """Erase a person, and any `others` in the same run. Later writes with these numbers belong to new people."""

    person: int
    others: tuple[int, ...] = ()


@dataclass(frozen=True)
class Backup(Operation):
    """Make the present state of all stores a restore point. Only the world `regions` uses the product for it."""

    point: int
    by_flow: bool = False


@dataclass(frozen=True)
class Drill(Operation):
    """Drill the recovery of all stores, which must pass. It needs the world `regions`, before any of INCIDENTS."""

    seed: int
    by_flow: bool = False


@dataclass(frozen=True)
class Restore(Operation):
    """Take some stores back to a restore point. Where hot and warm share a database, either name means both."""

    point: int
    stores: tuple[str, ...]


@dataclass(frozen=True)
class LoseLedger(Operation):
    """Lose PostgreSQL with all its backups, and follow docs/runbooks/only-the-bucket.md up to its `reconcile`."""


@dataclass(frozen=True)
class Reconcile(Operation):
    accept_loss: bool = False


@dataclass(frozen=True)
class Mirror(Operation):
    """Copy the buckets to the other region. The mirror lags by everything since the last of these."""


@dataclass(frozen=True)
class PruneMirror(Operation):
    """Delete from the mirror what the sweep has deleted, as the mirror does after an undo window of real time."""


@dataclass(frozen=True)
class Failover(Operation):
    """Lose the primary region. The other one takes over with current databases and the mirror's lake."""


@dataclass(frozen=True)
class Switchover(Operation):
    """Hand over to the other region while both are up. After a failover, this is the failback."""


@dataclass(frozen=True)
class Fsck(Operation):
    pass


@dataclass(frozen=True)
class Stage(Operation):
    """Set up staging on production's buckets: a copy of its PostgreSQL databases, or else a second installation."""

    is_copy: bool


@dataclass(frozen=True)
class Staged(Operation):
    """Run some of `staging.COMMANDS` on staging, and follow their hints."""

    commands: tuple[str, ...]
    dataset: str
    day: int


@dataclass(frozen=True)
class NewCluster(Operation):
    """Dump PostgreSQL into a new cluster, which takes over. The old databases live on as staging."""


@dataclass(frozen=True)
class EditPolicy(Operation):
    """Change one of a dataset's POLICY_EDITS, query and install with that policy, and change it back."""

    dataset: str
    edit: str


@dataclass(frozen=True)
class Damage(Operation):
    """Flip one bit of a cold unit's object, at this percentage of its length. Its size and metadata stay."""

    dataset: str
    day: int
    percent: int


@dataclass(frozen=True)
class Scrub(Operation):
    pass


@dataclass(frozen=True)
class Kill(Operation):
    """Run a command in a process that is killed just before its n-th change to a store, if it makes that many."""

    operation: Move | Compact | Sweep | Undo | Delete | Undelete | Untier | Erase | Reconcile
    change: int


INCIDENTS = (Restore, LoseLedger, Failover, Switchover, Damage)
"""After one of these, a drill may choose a recovery point at which the stores really did disagree."""


@dataclass(frozen=True)
class History:
    """Operations, and the world that they run in.

    Attributes:
        world: `one-database` or `two-databases` (shared_world.py), or `regions` (regional_world.py). After the
            first two, `/ordinary` or `/partitioned` makes the table an owner's, which moves by rows or by partitions.
            A final `+views` gives it `cold_rows: read`, and its history view is checked with each query.
            `+in-place` takes the warm tier from an ordinary table, so that its units are exported in place.
    """

    world: str
    operations: tuple[Operation, ...]

    def __str__(self):
        lines = "".join(f"        {operation!r},\n" for operation in self.operations)
        return f"History(\n    {self.world!r},\n    (\n{lines}    ),\n)".replace("'", '"')
