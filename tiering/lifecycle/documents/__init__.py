"""The transitions of MongoDB collections, one module each. Start with collections.py, which explains the protocol."""
