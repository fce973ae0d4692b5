"""The gateway's stubs as every feature sees them: references from another server to the only copy of its documents.

A stub's *manifest* names its originals. A *marker* of each stub is in the application's own database, and so in its
dumps. The ledger has a *record* of the manifests, from which the stubs of any dump can be rebuilt.

Start with plan/manifest.py and plan/comparison.py, then check.py.
"""
