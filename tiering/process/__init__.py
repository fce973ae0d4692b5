"""General helpers that any Tiering process can use, such as atomic file writes and waiting for a condition.

This package imports no database driver.
"""
