"""The gateway's stubs: references on the application's server to the only copy of its trimmed documents.

A stub's *manifest* names its originals. A *marker* of each stub is in the application's own database, and so in its
dumps. The ledger has a *record* of the manifests, from which the stubs of any dump can be rebuilt.

Start with plan/manifest.py and plan/comparison.py, then check.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
