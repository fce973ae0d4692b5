"""The sweep, the only part of the lifecycle that destroys data: superseded copies and leftovers of crashed runs.

Nothing is destroyed merely because it appears unused, or on the ledger's word alone. A superseded copy (trash.py) is
destroyed when its undo window has ended, nothing refers to it, no restorable backup names it (restore_window.py), and
its successor has been read here and seen in every region (successors.py). A leftover (lake.py, leftovers.py) is
destroyed when nothing refers to it and it is older than the grace period, by both the run's clock and the database
server's. Nothing is destroyed while the stores diverge. Read api.py first.
"""

from tiering.lifecycle.sweep.api import run_sweep as run_sweep
from tiering.lifecycle.sweep.run import SweepResult as SweepResult
