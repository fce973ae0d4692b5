"""Helpers for Apache Arrow data: type mappings, buffer access, and validation of untrusted Arrow and Parquet data."""
