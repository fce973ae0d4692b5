"""Adapters that inspect, fence and promote the servers of a region."""
