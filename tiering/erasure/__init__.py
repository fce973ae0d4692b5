"""Erase a person's data from every tier and region and certify the result, as GDPR requires: `tiering erase`.

Start with api.py, then rounds.py. tables.py, documents.py, lake.py and regions.py each erase from one kind of store.
identities.py reads an ID in each subject's type. verification.py and witness.py verify, certificate.py records, and
search.py finds erased people again by their hashes.
locator.py keeps a run from scanning a table or a lake file for the same rows twice.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
