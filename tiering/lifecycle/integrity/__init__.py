"""Evidence that the stores agree: restore detection (marks.py), audit anchors, damage and validation results."""
