"""The `update` command: change chosen rows of a table in any storage tier, each exactly once, and allow an undo.

Read api.py first, and then effects.py, which updates one time range. search.py finds the rows, and undo.py restores the
old values. The SQL is in ../stores/update_*.py.
"""
