"""Servers that only tests start, and proxies that inject faults."""
