"""Histories that failed, shrunk. Each is a test; `python -m tests.history` prints new entries."""

# ruff: noqa: F403, F405 - so that a printed history can be pasted as it is
from tests.history.operations import *

KEPT = {
    "runs without a kind, with a kill, late rows and a hold": History(
        "one-database/ordinary",
        (
            Write(dataset="visits", day=-9, persons=(0, 1)),
            Write(dataset="visits", day=-7, persons=(2,)),
            Write(dataset="comments", day=-7, persons=(0, 3)),
            Hold(dataset="visits", day=-7),
            Kill(operation=RunAll(dataset="visits"), change=9),
            RunAll(dataset="visits"),
            RunAll(dataset="comments"),
            Write(dataset="visits", day=-9, persons=(3,)),
            RunAll(dataset="visits"),
            Mirror(),
            Wait(days=15),
            RunAll(dataset="visits"),
            RunAll(dataset="comments"),
            Fsck(),
        ),
    ),
    # Without high-water marks, the query left out the documents that the restored ledger did not know to be cold.
    "the ledger is behind MongoDB": History(
        "two-databases",
        (
            Write(dataset="comments", day=-6, persons=(0, 3, 4)),
            Move(dataset="comments", transition="hot-to-warm"),
            Backup(point=1),
            Move(dataset="comments", transition="warm-to-cold"),
            Restore(point=1, stores=("warm_pg",)),
            Reconcile(accept_loss=False),
        ),
    ),
    # Without trash for documents, their only copy was an object that the mirror did not have yet.
    "a failover before the mirror has the documents": History(
        "one-database",
        (
            Write(dataset="comments", day=-9, persons=(1,)),
            Move(dataset="comments", transition="hot-to-warm"),
            Move(dataset="comments", transition="warm-to-cold"),
            Failover(),
            Reconcile(accept_loss=False),
        ),
    ),
    # A sweep that did not look for the successor destroyed the table while its object was in one region only.
    "a sweep before the mirror has the successor": History(
        "one-database",
        (
            Write(dataset="visits", day=-7, persons=(0,)),
            Move(dataset="visits", transition="hot-to-warm"),
            Move(dataset="visits", transition="warm-to-cold"),
            Wait(days=2),
            Sweep(),
            Failover(),
            Reconcile(accept_loss=False),
        ),
    ),
    "a restore to before a hold": History(
        "two-databases",
        (
            Backup(point=1),
            Hold(dataset="comments", day=-6),
            Restore(point=1, stores=("warm_pg",)),
            Reconcile(accept_loss=False),
        ),
    ),
    # The erasure found no lake file, and so left the manifest that had the person's name as a column bound.
    "an erasure after the person's lake file is gone": History(
        "two-databases",
        (
            Write(dataset="visits", day=-6, persons=(4,)),
            Move(dataset="visits", transition="hot-to-warm"),
            Move(dataset="visits", transition="warm-to-cold"),
            Mirror(),
            Wait(days=6),
            Move(dataset="visits", transition="expire"),
            Wait(days=15),
            Sweep(),
            Erase(person=4),
        ),
    ),
    # The erasure removed the emptied unit from the ledger, and its open merge failed at every later run.
    "an erasure empties a unit that is being merged": History(
        "one-database",
        (
            Write(dataset="comments", day=-6, persons=(0,)),
            Move(dataset="comments", transition="hot-to-warm"),
            Write(dataset="comments", day=-6, persons=(1,)),
            Kill(operation=Move(dataset="comments", transition="merge"), change=1),
            Erase(person=0),
            Move(dataset="comments", transition="hot-to-warm"),
            Move(dataset="comments", transition="merge"),
        ),
    ),
    # The late rows that the undo had given back were only in the trash of the restored store.
    "the hot tier is restored to before an undo: visits": History(
        "two-databases",
        (
            Write(dataset="visits", day=-6, persons=(0, 2)),
            Move(dataset="visits", transition="hot-to-warm"),
            Move(dataset="visits", transition="warm-to-cold"),
            Write(dataset="visits", day=-6, persons=(2, 3)),
            Move(dataset="visits", transition="merge"),
            Backup(point=1),
            Undo(dataset="visits", day=-6),
            Restore(point=1, stores=("hot_pg", "hot_mongo")),
            Reconcile(accept_loss=False),
        ),
    ),
    "the hot tier is restored to before an undo: comments": History(
        "two-databases",
        (
            Write(dataset="comments", day=-6, persons=(0, 2)),
            Move(dataset="comments", transition="hot-to-warm"),
            Move(dataset="comments", transition="warm-to-cold"),
            Write(dataset="comments", day=-6, persons=(2, 3)),
            Move(dataset="comments", transition="merge"),
            Backup(point=1),
            Undo(dataset="comments", day=-6),
            Restore(point=1, stores=("hot_pg", "hot_mongo")),
            Reconcile(accept_loss=False),
        ),
    ),
    "a restore to before an erasure": History(
        "two-databases",
        (
            Write(dataset="visits", day=-6, persons=(0, 1)),
            Move(dataset="visits", transition="hot-to-warm"),
            Write(dataset="comments", day=-9, persons=(0, 1, 3)),
            Move(dataset="comments", transition="hot-to-warm"),
            Backup(point=1),
            Erase(person=0),
            Restore(point=1, stores=("warm_pg", "warm_mongo")),
            Hold(dataset="comments", day=-9),
            Reconcile(accept_loss=False),
        ),
    ),
    # The documents were reported as lost, although the restored trash had them.
    "the hot store goes back to before an untier whose object is gone": History(
        "two-databases",
        (
            Write(dataset="comments", day=-6, persons=(0, 3)),
            Move(dataset="comments", transition="hot-to-warm"),
            Move(dataset="comments", transition="warm-to-cold"),
            Backup(point=1),
            Mirror(),
            Wait(days=2),
            Sweep(),
            Untier(dataset="comments", day=None),
            Erase(person=3),
            Restore(point=1, stores=("hot_mongo",)),
            Reconcile(accept_loss=True),
        ),
    ),
    # The scan for the certificate failed on the damaged object, and so did every erasure until it was swept.
    "an erasure while a damaged object is in the trash": History(
        "two-databases",
        (
            Write(dataset="comments", day=-6, persons=(3,)),
            Move(dataset="comments", transition="hot-to-warm"),
            Move(dataset="comments", transition="warm-to-cold"),
            Damage(dataset="comments", day=-6, percent=85),
            Reconcile(accept_loss=True),
            Erase(person=1),
            Write(dataset="visits", day=-6, persons=(0, 2)),
            Move(dataset="visits", transition="hot-to-warm"),
            Move(dataset="visits", transition="warm-to-cold"),
            Mirror(),
            Damage(dataset="visits", day=-6, percent=1),
            Scrub(),
            Reconcile(accept_loss=False),
            Erase(person=1),
        ),
    ),
}
