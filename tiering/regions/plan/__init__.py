"""Decisions about regions, without I/O."""
