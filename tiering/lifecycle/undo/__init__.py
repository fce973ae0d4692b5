"""Undo a move, which is possible until the cleanup job deletes the old copy. Read undo_requests.py, then
undo_unit.py.
"""
