"""Update chosen rows of a table in any tier, each exactly once, and undo that within the undo window.

Read api.py first, then effects.py (what happens to one unit, in the steps of a delete). search.py finds the rows, and
undo.py applies an update's trash backwards, or again. The statements are in ../stores/update_*.py.
"""
