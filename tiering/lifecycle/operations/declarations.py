"""A table of the operations that change rows, such as moves and deletes, with the lock and safety checks of each.

`begin_operation` in entry.py takes the lock, runs the checks in `Before`, and afterwards runs the actions in `After`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, Flag, auto

from tiering.stores.advisory_locks import Lock


class Before(Flag):
    """The safety checks that must pass before an operation, such as a delete, may change rows.

    Checks that another process could invalidate, such as for legal holds, are repeated in each commit.
    """

    NOTHING = 0
    OWNER = auto()
    """Check that the buckets and the MongoDB data belong to this database, and that it is not a staging copy."""
    RECONCILED = auto()
    """Check `OWNER`, and that no restore or failover is waiting for `tiering reconcile`. The datasets' databases must
    be up.
    """
    RECONCILED_LAKE = auto()
    """Check that no restore or failover is waiting for `tiering reconcile`. Only the cold tier's bucket must be
    reachable.
    """
    HOLDS = auto()
    """Check `RECONCILED` and `RECONCILED_LAKE`, and that no legal hold is missing from the metadata database."""
    DEFINITION = auto()
    """Check that the datasets' table, key and time settings have not changed since their rows were moved."""
    OWN_DEFINITION = auto()
    """Check like `DEFINITION`, but allow that rows of the same table were moved under another dataset name.

    `tiering untier` needs this, because moving those rows back is how that situation is fixed.
    """
    NO_ERASURE = auto()
    """For datasets with personal data, check that no erasure is running or unfinished, and keep new erasures from
    starting.
    """


class After(Flag):
    """The actions that follow an operation that wrote anything, even if it then failed.

    Registered Iceberg catalogs are refreshed after every operation, so they need no flag.
    """

    NOTHING = 0
    CACHE = auto()
    """Invalidate the clients' cache, because query results have changed."""
    MARKS = auto()
    """Write a new marker to every database and bucket, so that a restore to a time before this change is detected."""
    KEYS = auto()
    """Bring the index of moved keys up to date. After a failure, the next run does that."""


@dataclass(frozen=True, eq=False)
class Declaration:
    """The lock, the checks and the follow-up actions that one operation needs.

    `verb` describes the operation in error messages. `audit` is the action that it writes to the audit trail, in the
    same transaction as its change.
    """

    verb: str
    lock: Lock | None
    before: Before
    after: After
    audit: str = ""


_DESTROYS = Before.HOLDS | Before.DEFINITION
_RESTORES = Before.RECONCILED | Before.DEFINITION | Before.NO_ERASURE
_RETURNS = Before.RECONCILED | Before.OWN_DEFINITION
_NEW_ANSWERS = After.CACHE | After.MARKS | After.KEYS


class Operation(Declaration, Enum):
    """The operations that change rows, each with its lock, its safety checks and its follow-up actions.

    The tests in tests/lifecycle/operations/ run each operation against every check, and list the commands that use it.
    """

    # A move has a lease instead of a lock, and steps.py makes cheaper checks and its marks once for a group.
    MOVE = "move", None, Before.NOTHING, After.NOTHING
    EXPIRE = "expire", None, Before.HOLDS, After.CACHE, "expire"
    COMPACT = "compact", None, Before.RECONCILED_LAKE | Before.DEFINITION, After.MARKS, "join-files"
    SCRUB = "scrub", None, Before.RECONCILED_LAKE, After.NOTHING, "repair-object"
    SWEEP = "sweep", None, Before.HOLDS, After.NOTHING, "reclaim"
    SHRINK = "shrink", Lock.SHRINK, Before.RECONCILED | Before.DEFINITION, After.NOTHING, "shrink"

    DELETE = "delete from", None, _DESTROYS, _NEW_ANSWERS, "delete"
    CONVERT = "convert", Lock.CONVERT, _DESTROYS, _NEW_ANSWERS, "convert"
    # Both kinds of rewrite share a lock, because a conversion relies on the values that the moved rows have.
    UPDATE = "update", Lock.CONVERT, _DESTROYS | Before.NO_ERASURE, _NEW_ANSWERS, "update"
    DISCARD = "discard", Lock.DISCARD, _DESTROYS, _NEW_ANSWERS, "discard"
    RESOLVE = "resolve conflicts of", Lock.RESOLVE, _RETURNS, _NEW_ANSWERS, "resolve-conflict"

    # An untier changes no answer, and updates the index of moved keys after each time range.
    UNTIER = "untier", Lock.UNTIER, _RETURNS, After.MARKS, "untier"
    RESUME_TIERING = "resume tiering of", Lock.UNTIER, Before.OWN_DEFINITION, After.NOTHING, "resume-tiering"
    CHANGE_WITHHELD = "change withheld rows of", Lock.UNTIER, _RETURNS | Before.HOLDS, _NEW_ANSWERS, "correct-withheld"

    UNDO_MOVE = "undo", None, _RESTORES, After.MARKS | After.KEYS, "undo"
    UNDO_EXPIRY = "undo", None, _RESTORES, _NEW_ANSWERS, "undo"
    UNDO_DELETE = "undo", None, _RESTORES, _NEW_ANSWERS, "undo"
    UNDO_UPDATE = "undo", Lock.CONVERT, _DESTROYS | Before.NO_ERASURE, _NEW_ANSWERS, "undo"
    REPAIR = "repair", Lock.REPAIR, _RESTORES, _NEW_ANSWERS, "repair"

    ERASE = "erase", Lock.ERASE, Before.HOLDS, _NEW_ANSWERS, "erase"
    FINISH_ERASURES = "finish erasures in", Lock.ERASE, Before.HOLDS, After.NOTHING
    # A reconciliation passes these checks while the stores diverge, and reapplies the holds first.
    REAPPLY_ERASURES = "reapply erasures to", Lock.ERASE, Before.HOLDS, After.NOTHING, "erase"
    # It must own every store, also for a dry run. The cache and the marks precede its last commit.
    RECONCILE = "reconcile", Lock.RECONCILE, Before.NOTHING, After.KEYS, "reconcile"

    # Each batch of an adoption invalidates its own keys.
    ADOPT = "adopt into", Lock.ADOPT, Before.NOTHING, After.NOTHING
    TRIM = "trim into", Lock.ADOPT, Before.RECONCILED, After.NOTHING
    RECALL = "recall from", Lock.ADOPT, Before.OWNER, After.NOTHING
