"""Protect moved rows from policy edits, such as a new key or time column, that would change how they are read.

These settings are called the dataset's *definition*, and are saved in `tiering.dataset_definition`. Moved rows are
found by dataset name, filtered by time and deduplicated by key, so changing them would give incomplete query results.
Every reader and writer therefore compares its policy with the saved definition, and refuses a difference while moved
data depends on it.

- `check.py` refuses harmful edits, using the comparison in plan/definitions.py.
- `pin.py` saves a definition, or applies a harmless edit.

Tables and columns are compared by identifiers that survive a rename, or by name in a restored dump.

Rejected alternatives:

- If readers used the saved definition, the policy file would no longer describe what happens.
- Checking only in `install` is not enough, because a client or a query may run first.
- A dataset cannot be renamed in place, because its name is in S3 keys, Parquet footers, compliance records and backups.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
