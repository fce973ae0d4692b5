"""Runs the real planner of `tiering reconcile` on every short history of one time range.

`world.py` models what each operation leaves in the stores, and `repair.py` what a plan makes of that. `oracle.py` is a
dictionary that knows only what people did. `python -m tests.recovery.ranges` explores a longer bound than CI does.
"""
