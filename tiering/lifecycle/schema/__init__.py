"""A dataset's tables and views: their requirements, and following the owner's migrations (columns.py)."""
