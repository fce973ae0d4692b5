"""Decisions of a drill and the format of its report, without I/O."""
