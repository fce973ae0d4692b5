"""Adapters for the MongoDB server behind the gateway."""
