"""Readers of old formats that cannot be rewritten. Each returns today's format, and imports no feature."""
