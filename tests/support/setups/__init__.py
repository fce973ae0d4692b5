"""Installations and datasets on real servers, ready for a test."""
