"""Raw BSON documents: batches, typed columns and oplog updates. Start with `batches.py`."""
