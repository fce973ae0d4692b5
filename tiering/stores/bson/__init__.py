"""Work with MongoDB documents as raw BSON: batch them, convert them to Arrow columns and apply oplog updates.

Start with `batches.py`.
"""
