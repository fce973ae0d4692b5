"""Read and check the gateway's records of the documents that it has archived, that is, moved out of MongoDB.

Each group of archived documents has a record, called a *stub*, on the application's MongoDB server. The stub's
*manifest* lists the documents' saved copies, which are their only copies. Each stub also has a *marker* in the
application's own database, so that dumps include it. Tiering's metadata database keeps the manifests too, so that the
stubs of any dump can be rebuilt.

Start with plan/manifest.py and plan/comparison.py, and then read check.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
