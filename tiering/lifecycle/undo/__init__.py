"""Undo a move between storage tiers, which is possible until the cleanup job deletes the old copy.

Read undo_requests.py first, and then undo_unit.py.
"""
