"""Bring tiered units back to the hot tier. Read api.py, then effects.py, and tables.py or documents.py."""
