"""`tiering untier`: move data from the warm and cold tiers back to the hot tier.

Read api.py, then effects.py, and then tables.py or documents.py.
"""
