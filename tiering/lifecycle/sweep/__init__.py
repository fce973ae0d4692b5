"""The cleanup job ("sweep"), which deletes old copies of moved rows and the leftovers of crashed runs.

This is the only part of the lifecycle that destroys data, and it never relies on Tiering's metadata alone. An old copy
(trash.py) is only deleted when all of the following are true:

- Its undo window has ended, or a person has ended it (undo_end.py), and nothing refers to it.
- No restorable backup needs it (restore_window.py).
- The copy that replaced it has been read here, and has reached every region (successors.py).

A leftover (lake.py, leftovers.py) is deleted when nothing refers to it and it is older than the grace period, by both
the run's clock and the database server's. Nothing is deleted after a restore until `tiering reconcile` has run. Start
reading at api.py.
"""

from tiering.lifecycle.sweep.api import end_undo as end_undo
from tiering.lifecycle.sweep.api import run_sweep as run_sweep
from tiering.lifecycle.sweep.run import SweepResult as SweepResult
