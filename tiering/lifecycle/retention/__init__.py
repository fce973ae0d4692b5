"""Expire rows whose retention period has ended, with warnings and a longer undo period to guard against mistakes."""
