"""Metric and alert definitions, their evaluation, and their rendering, without I/O."""
