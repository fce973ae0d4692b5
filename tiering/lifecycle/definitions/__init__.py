"""Keep a dataset's policy in step with the rows that have moved under it (decision 71).

`check.py` refuses an edit that would change answers, and `pin.py` records a definition or applies a harmless edit.
`evidence.py` recovers the definition from a ledger that has none. plan/definitions.py compares definitions.
"""
