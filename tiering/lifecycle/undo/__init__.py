"""Undo a move while its source is in the trash. Read undo_requests.py, then undo_unit.py."""
