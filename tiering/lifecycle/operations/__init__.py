"""The locks and safety checks that every operation which changes rows, such as a move or a delete, starts with.

declarations.py lists the locks and checks of each operation. `begin_operation` in entry.py takes those locks and runs
those checks.
"""
