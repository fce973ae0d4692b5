"""The MongoDB dump layout, the oplog cursor and oplog replay."""
