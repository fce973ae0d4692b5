"""Delete or update chosen rows in any storage tier (`tiering delete`, `tiering update`), and undo such changes.

Read api.py first, which runs a delete. It calls unit.py for each time range (a *unit*), and unit.py calls tables.py or
documents.py.

- condition.py finds the keys of the rows that a SQL condition selects.
- children.py also deletes the rows of child tables.
- surviving_parents.py refuses a delete that would take the child rows of a row that survives.
- undo.py restores deleted rows.
- updates/ changes rows in the same steps as a delete.
- tenants/ deletes rows on a schedule, according to each tenant's retention period.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
