"""Get rows back from a backup after a mistake, without rolling the database back.

Read api.py first, then tables.py or documents.py. units.py chooses the warm and cold units that take part. For
tables, preflight.py and obstacles.py find the reasons to write nothing, and writer.py forms the transactions.

The comparison is kept in the side copy, so memory does not grow with the rows, and production needs no record of a
repair's progress: after a crash, the next comparison finds what is left.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
