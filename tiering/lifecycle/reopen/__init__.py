"""Remove the moved versions of *reopened* rows, which were inserted again and now wait for `move_when`.

A row in the hot tier hides its moved version. Normally the next merge replaces that version, but a waiting row is not
merged. If the application deleted the row, the moved version would reappear, so each run removes it.

api.py finds the time ranges to search. tables.py and documents.py search them, and rewrite their moved copies.
"""
