"""Erase a person's data from every tier and certify the result, as GDPR requires: `tiering erase`.

Start with api.py. tables.py, documents.py and lake.py each erase from one kind of store, and proof.py verifies.
"""
