"""Get rows back from a backup after a mistake, without rolling the database back.

A repair restores the backup to a temporary server (the "side copy"), compares its rows with production, and writes the
chosen rows back. Read api.py first, then tables.py or documents.py. units.py chooses which time ranges of the warm and
cold tiers take part. For tables, preflight.py and obstacles.py find the reasons to write nothing, and writer.py forms
the transactions.

The results of the comparison are kept in the side copy, so memory use does not grow with the number of rows. Production
needs no record of a repair's progress: after a crash, the next comparison finds what is left to do.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
