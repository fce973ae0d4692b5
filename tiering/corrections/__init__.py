"""Delete chosen rows or documents in any tier, and bring them back within the undo window.

Read api.py first, then unit.py (the steps for one unit) and tables.py or documents.py. condition.py finds the keys
that a SQL condition selects, and undo.py gives deleted rows back. children.py extends a delete to a family, and
tenants/ schedules deletes by the retention of each tenant. updates/ changes rows in the same steps.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
