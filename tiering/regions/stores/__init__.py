"""Inspect a region's MongoDB, Redis and PostgreSQL servers, block their writes, and promote them."""
