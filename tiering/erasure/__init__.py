"""Erase a person's data from every tier and region, and issue a certificate of the erasure (GDPR).

This package implements `tiering erase`. Start with api.py, then read rounds.py. The modules tables.py, documents.py,
lake.py and regions.py erase from PostgreSQL, MongoDB, the Parquet files on S3 and the other regions.

identities.py converts a person's ID to the type of each column that identifies people. verification.py and witness.py
check that nothing is left, and certificate.py records the result. search.py recognizes erased people after a restore,
by the hashes of their IDs. locator.py remembers where rows were found, to avoid repeated scans.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
