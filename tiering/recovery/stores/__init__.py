"""Adapters that query restored servers."""
