"""Tests of `tiering delete`, `access.delete` and their undo."""
